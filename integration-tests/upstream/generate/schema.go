package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"reflect"
	"slices"
	"strings"

	apiextensions "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/kube-openapi/pkg/common"
	"k8s.io/kube-openapi/pkg/validation/spec"
	"k8s.io/kubernetes/pkg/generated/openapi"
)

// The Rust readers keep one slot per field.
const maxFields = 64

// Types whose JSON is not an object of their fields, with their FieldType.
var specialTypes = map[string]string{
	"Quantity": "Quantity", "IntOrString": "IntOrString", "Time": "Time", "MicroTime": "MicroTime",
	"RawExtension": "RawJson", "FieldsV1": "RawJson", "JSON": "RawJson",
	"AttestationValue": "StringList", "ExtraValue": "StringList", "Verbs": "StringList",
}

// Types that hold either a JSON schema or something else, with their FieldType.
var schemaUnions = map[string]string{
	"JSONSchemaPropsOrBool": "SchemaOrBool", "JSONSchemaPropsOrArray": "SchemaOrArray",
	"JSONSchemaPropsOrStringArray": "SchemaOrStrings",
}

var scalarTypes = map[reflect.Kind]string{
	reflect.Bool: "Bool", reflect.Int32: "Int32", reflect.Int64: "Int64", reflect.Float64: "Double", reflect.String: "String",
}

// A table takes JSON names, protobuf tags and zero-value rules from the Go structs. Markers that exist only as comments
// there (required fields, list types, defaults) come from the OpenAPI definitions.
type table struct {
	definitions map[string]common.OpenAPIDefinition
	// Rust source by protobuf name.
	messages map[string]string
}

func schemaTable() string {
	t := table{openapi.GetOpenAPIDefinitions(func(string) spec.Ref { return spec.Ref{} }), map[string]string{}}
	kinds := servedKinds()
	var kindRows strings.Builder
	for _, kind := range slices.SortedFunc(maps.Keys(kinds), compareKinds) {
		fmt.Fprintf(&kindRows, "    (%q, %q, %q, %s),\n", kind.Group, kind.Version, kind.Kind, t.message(kinds[kind]))
	}
	var out, index strings.Builder
	out.WriteString("#![allow(non_upper_case_globals)]\n\nuse super::FieldType::*;\nuse super::{ListType, MergeStrategy, PLAIN, f};\n\n")
	for _, name := range slices.Sorted(maps.Keys(t.messages)) {
		out.WriteString(t.messages[name])
		fmt.Fprintf(&index, "    &%s,\n", staticName(name))
	}
	fmt.Fprintf(&out, "\npub(super) static MESSAGES: &[&super::Message] = &[\n%s];\n", &index)
	fmt.Fprintf(&out, "\npub(super) static KINDS: &[(&str, &str, &str, &super::Message)] = &[\n%s];\n", &kindRows)
	return out.String()
}

func compareKinds(a, b schema.GroupVersionKind) int {
	return cmp.Or(cmp.Compare(a.Group, b.Group), cmp.Compare(a.Version, b.Version), cmp.Compare(a.Kind, b.Kind))
}

func protobufName(goType reflect.Type) string {
	return strings.NewReplacer("/", ".", "-", "_").Replace(goType.PkgPath()) + "." + goType.Name()
}

// staticName turns k8s.io.api.core.v1.Pod into core_v1_Pod.
func staticName(protobufName string) string {
	parts := strings.Split(protobufName, ".")
	return strings.Join(parts[len(parts)-3:], "_")
}

// definition is empty for a type that OpenAPI does not describe.
func (t table) definition(goType reflect.Type) spec.Schema {
	path, _ := strings.CutPrefix(goType.PkgPath(), "k8s.io/")
	return t.definitions["io.k8s."+strings.ReplaceAll(path, "/", ".")+"."+goType.Name()].Schema
}

// message adds a struct and everything in it, and returns a reference to its static.
func (t table) message(goType reflect.Type) string {
	name := protobufName(goType)
	if _, known := t.messages[name]; !known {
		// Some types contain themselves.
		t.messages[name] = ""
		var rows []string
		for field := range goType.Fields() {
			if field.Tag.Get("protobuf") != "" {
				rows = append(rows, "    "+t.field(goType, field)+",\n")
			}
		}
		if len(rows) > maxFields {
			log.Fatalf("%s has more than %d fields", name, maxFields)
		}
		t.messages[name] = fmt.Sprintf("static %s: super::Message = super::Message { name: %q, atomic: %t, fields: &[\n%s] };\n",
			staticName(name), name, mapType(t.definition(goType)) == "atomic", strings.Join(rows, ""))
	}
	return "&" + staticName(name)
}

func (t table) field(parent reflect.Type, field reflect.StructField) string {
	name, options, _ := strings.Cut(field.Tag.Get("json"), ",")
	tag := strings.Split(field.Tag.Get("protobuf"), ",")[1]
	if name == "" {
		return fmt.Sprintf(`f("", %s, %s).inline()`, tag, t.fieldType(field.Type))
	}
	value, modifiers := field.Type, ""
	if isList(value) {
		value, modifiers = value.Elem(), ".list()"
	}
	definition := t.definition(parent)
	if slices.Contains(definition.Required, name) {
		modifiers += ".required()"
	}
	modifiers += zeroRule(parent, field.Type, name, options)
	if merge := t.mergeStrategy(field, definition.Properties[name]); len(merge) > 0 {
		modifiers += fmt.Sprintf(".merge(&const { MergeStrategy { %s, ..*PLAIN } })", strings.Join(merge, ", "))
	}
	return fmt.Sprintf("f(%q, %s, %s)%s", name, tag, t.fieldType(value), modifiers)
}

func isList(goType reflect.Type) bool {
	return goType.Kind() == reflect.Slice && goType.Elem().Kind() != reflect.Uint8 && specialTypes[goType.Name()] == ""
}

func (t table) fieldType(goType reflect.Type) string {
	kind := goType.Kind()
	switch {
	case kind == reflect.Pointer:
		return t.fieldType(goType.Elem())
	case scalarTypes[kind] != "":
		return scalarTypes[kind]
	case specialTypes[goType.Name()] != "":
		return specialTypes[goType.Name()]
	case schemaUnions[goType.Name()] != "":
		return fmt.Sprintf("%s(%s)", schemaUnions[goType.Name()], t.message(reflect.TypeFor[apiextensions.JSONSchemaProps]()))
	case kind == reflect.Slice && goType.Elem().Kind() == reflect.Uint8:
		return "Bytes"
	case kind == reflect.Map:
		return fmt.Sprintf("Map(&%s)", t.fieldType(goType.Elem()))
	case kind == reflect.Struct:
		return fmt.Sprintf("Message(%s)", t.message(goType))
	}
	log.Fatalf("no FieldType for %s", goType)
	return ""
}

// zeroRule says how encoding/json writes the zero value of a field.
func zeroRule(parent, goType reflect.Type, name, options string) string {
	kind, omitEmpty := goType.Kind(), strings.Contains(options, "omitempty")
	switch {
	case name == "metadata":
		return ".always()"
	case name == "items" && strings.HasSuffix(parent.Name(), "List"):
		return ".empty()"
	case kind == reflect.Struct && strings.Contains(options, "omitzero"):
		return ""
	case kind == reflect.Struct && slices.Contains([]string{"Time", "MicroTime", "RawExtension"}, goType.Name()):
		return ".null()"
	case kind == reflect.Struct, scalarTypes[kind] != "" && !omitEmpty:
		return ".always()"
	case !omitEmpty:
		return ".null()"
	case scalarTypes[kind] != "", kind == reflect.Slice && goType.Elem().Kind() == reflect.Uint8:
		return ".drops_zero()"
	}
	return ""
}

func mapType(definition spec.Schema) string {
	value, _ := definition.Extensions.GetString("x-kubernetes-map-type")
	return value
}

// mergeStrategy lists the members of a MergeStrategy that differ from PLAIN.
func (t table) mergeStrategy(field reflect.StructField, property spec.Schema) (members []string) {
	strategies := strings.Split(field.Tag.Get("patchStrategy"), ",")
	mergeKey := field.Tag.Get("patchMergeKey")
	if isList(field.Type) {
		if listType := listType(property, slices.Contains(strategies, "merge"), mergeKey); listType != "" {
			members = append(members, "list_type: ListType::"+listType)
		}
	} else {
		value := field.Type
		if value.Kind() == reflect.Pointer {
			value = value.Elem()
		}
		if cmp.Or(mapType(property), mapType(t.definition(value))) == "atomic" {
			members = append(members, "atomic: true")
		}
	}
	for _, strategy := range [][2]string{{"merge", "merge"}, {"retainKeys", "retain_keys"}, {"replace", "replace"}} {
		if slices.Contains(strategies, strategy[0]) {
			members = append(members, "patch_"+strategy[1]+": true")
		}
	}
	if mergeKey != "" {
		members = append(members, fmt.Sprintf("patch_merge_key: Some(%q)", mergeKey))
	}
	// OpenAPI also gives the zero value as the default of a field that is always written.
	value, _ := json.Marshal(property.Default)
	if property.Default != nil && field.Type.Kind() != reflect.Struct && (!reflect.ValueOf(property.Default).IsZero() || strings.Contains(field.Tag.Get("json"), "omitempty")) {
		members = append(members, fmt.Sprintf("default: Some(%q)", value))
	}
	return members
}

// listType is empty for an atomic list.
func listType(property spec.Schema, merges bool, mergeKey string) string {
	declared, _ := property.Extensions.GetString("x-kubernetes-list-type")
	keys, _ := property.Extensions.GetStringSlice("x-kubernetes-list-map-keys")
	if len(keys) == 0 {
		keys = []string{mergeKey}
	}
	// Without a list type, upstream falls back to the markers of strategic merge patches.
	switch implied := declared == "" && merges; {
	case declared == "map", implied && mergeKey != "":
		return fmt.Sprintf(`Map { keys: &["%s"] }`, strings.Join(keys, `", "`))
	case declared == "set", implied:
		return "Set"
	}
	return ""
}
