package main

import (
	"fmt"
	"log"
	"slices"
	"strings"

	"github.com/google/cel-go/cel"
	"github.com/google/cel-go/common/decls"
	"github.com/google/cel-go/common/operators"
	"github.com/google/cel-go/common/types"
)

// An argument of each type. None is a constant, which the compiler would fold.
var arguments = map[string]string{
	"bool":                                   "self.flag",
	"int":                                    "self.count",
	"uint":                                   "uint(self.count)",
	"double":                                 "self.ratio",
	"bytes":                                  "bytes(self.text)",
	"map":                                    "self.labels",
	"google.protobuf.Timestamp":              "timestamp(self.time)",
	"google.protobuf.Duration":               "duration(self.period)",
	"kubernetes.URL":                         "url(self.link)",
	"kubernetes.Quantity":                    "quantity(self.digits)",
	"kubernetes.Semver":                      "semver(self.version)",
	"kubernetes.NamedFormat":                 "format.dns1123Label()",
	"net.IP":                                 "ip(self.address)",
	"net.CIDR":                               "cidr(self.network)",
	"kubernetes.authorization.Authorizer":    "authorizer",
	"kubernetes.authorization.PathCheck":     "authorizer.path('/')",
	"kubernetes.authorization.GroupCheck":    "authorizer.group('')",
	"kubernetes.authorization.ResourceCheck": "authorizer.group('').resource('pods')",
	"kubernetes.authorization.Decision":      "authorizer.path('/').check('get')",
}

// The field with a string that a function can parse.
var parsedFields = map[string]string{
	"int": "digits", "uint": "digits", "double": "digits", "quantity": "digits", "bool": "truth",
	"timestamp": "time", "duration": "period", "url": "link", "semver": "version",
	"ip": "address", "ip.isCanonical": "address", "containsIP": "address", "cidr": "network", "containsCIDR": "network",
}

// Type parameters are strings.
func isString(t *types.Type) bool {
	return slices.Contains([]types.Kind{types.StringKind, types.TypeParamKind, types.DynKind}, t.Kind())
}

func argument(t *types.Type, stringField string) string {
	switch {
	case isString(t):
		return "self." + stringField
	case t.TypeName() == "optional_type":
		return "optional.of(" + argument(t.Parameters()[0], stringField) + ")"
	case t.Kind() == types.ListKind:
		switch item := t.Parameters()[0]; {
		case isString(item):
			return "self.words"
		case item.Kind() == types.IntKind:
			return "self.numbers"
		case item.Kind() == types.ListKind:
			return "self.rows"
		default:
			return "[" + argument(item, stringField) + "]"
		}
	}
	expression, found := arguments[t.TypeName()]
	if !found {
		log.Fatalf("calls.go has no argument of type %s", t)
	}
	return expression
}

func call(function string, overload *decls.OverloadDecl) string {
	var values []string
	for position, t := range overload.ArgTypes() {
		field, isParsed := parsedFields[function]
		switch {
		case isParsed:
		case position == 0:
			field = "text"
		case overload.ArgTypes()[0].Kind() == types.TimestampKind:
			field = "zone"
		default:
			field = "word"
		}
		values = append(values, argument(t, field))
	}
	symbol, isOperator := operators.FindReverse(function)
	switch {
	case function == operators.Index:
		return fmt.Sprintf("%s[%s]", values[0], values[1])
	case function == operators.OptIndex:
		return fmt.Sprintf("%s[?%s]", values[0], values[1])
	case function == operators.OptSelect:
		return "self.?text"
	case function == operators.Conditional:
		return fmt.Sprintf("(%s ? %s : %s)", values[0], values[1], values[2])
	case isOperator && len(values) == 1:
		return "(" + symbol + values[0] + ")"
	case isOperator:
		return fmt.Sprintf("(%s %s %s)", values[0], symbol, values[1])
	case overload.IsMemberFunction():
		return fmt.Sprintf("%s.%s(%s)", values[0], function, strings.Join(values[1:], ", "))
	}
	return fmt.Sprintf("%s(%s)", function, strings.Join(values, ", "))
}

// Expressions whose estimates depend on the estimated size of a call's result.
func usesOfResult(call string, result *types.Type) []string {
	switch kind := result.Kind(); {
	case isString(result):
		return []string{call + ".matches('a+')"}
	case kind == types.ListKind && isString(result.Parameters()[0]):
		return []string{call + ".all(x, true)", call + ".all(x, !x.matches('~+'))"}
	case kind == types.ListKind || kind == types.MapKind:
		return []string{call + ".all(x, true)"}
	case kind == types.BytesKind || kind == types.OpaqueKind || kind == types.StructKind:
		return []string{call + " == " + call}
	}
	return nil
}

func allCalls(env *cel.Env) (calls []string) {
	for name, function := range env.Functions() {
		// Only macros can call these.
		isInternal := strings.Contains(name, "@") && name != operators.In
		if isInternal || function.IsDeclarationDisabled() {
			continue
		}
		for _, overload := range function.OverloadDecls() {
			expression := call(name, overload)
			calls = append(append(calls, expression), usesOfResult(expression, overload.ResultType())...)
		}
	}
	slices.Sort(calls)
	return slices.Compact(calls)
}
