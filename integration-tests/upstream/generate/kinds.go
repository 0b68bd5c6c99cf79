package main

import (
	"log"
	"reflect"
	"regexp"
	"strings"

	admission "k8s.io/api/admission/v1"
	apidiscovery "k8s.io/api/apidiscovery/v2"
	apidiscoverybeta "k8s.io/api/apidiscovery/v2beta1"
	apiextensions "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	clientgo "k8s.io/client-go/kubernetes/scheme"
	apiregistration "k8s.io/kube-aggregator/pkg/apis/apiregistration/v1"
)

var stable = regexp.MustCompile(`^v\d+$`)

// isServed reports whether Keelson reads or writes a kind: all stable ones, and the beta ones that a release served.
func isServed(kind schema.GroupVersionKind) bool {
	if kind.Group == "admissionregistration.k8s.io" && kind.Version == "v1beta1" {
		return strings.HasPrefix(kind.Kind, "MutatingAdmissionPolicy")
	}
	return stable.MatchString(kind.Version) || kind.Group == apidiscovery.GroupName
}

func servedKinds() map[schema.GroupVersionKind]reflect.Type {
	scheme := runtime.NewScheme()
	builder := runtime.NewSchemeBuilder(
		clientgo.AddToScheme, admission.AddToScheme, apidiscovery.AddToScheme, apidiscoverybeta.AddToScheme,
		apiextensions.AddToScheme, apiregistration.AddToScheme,
	)
	if err := builder.AddToScheme(scheme); err != nil {
		log.Fatal(err)
	}
	core := schema.GroupVersion{Version: "v1"}
	scheme.AddKnownTypes(core, &meta.PartialObjectMetadata{}, &meta.PartialObjectMetadataList{}, &meta.TableOptions{})
	metaPackage := reflect.TypeFor[meta.Status]().PkgPath()
	kinds := map[schema.GroupVersionKind]reflect.Type{}
	for kind, goType := range scheme.AllKnownTypes() {
		// The kinds of meta/v1 are registered in every group; the table has them once.
		isCopy := goType.PkgPath() == metaPackage && kind.Group != ""
		if isServed(kind) && !isCopy {
			kinds[kind] = goType
		}
	}
	return kinds
}
