// Celcalls calls every function overload that Kubernetes declares for CEL, and evaluates its arguments as further
// expressions. It reads the schema and the value of `self` as two JSON documents, and prints one for each expression.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"reflect"

	"github.com/google/cel-go/cel"
	"github.com/google/cel-go/common/types"
	"github.com/google/cel-go/common/types/ref"
	"google.golang.org/protobuf/types/known/structpb"
	"k8s.io/apiextensions-apiserver/pkg/apis/apiextensions"
	v1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apiextensions-apiserver/pkg/apiserver/schema"
	rules "k8s.io/apiextensions-apiserver/pkg/apiserver/schema/cel"
	"k8s.io/apiextensions-apiserver/pkg/apiserver/schema/cel/model"
	kubejson "k8s.io/apimachinery/pkg/util/json"
	"k8s.io/apimachinery/pkg/util/version"
	limits "k8s.io/apiserver/pkg/apis/cel"
	"k8s.io/apiserver/pkg/authentication/user"
	"k8s.io/apiserver/pkg/authorization/authorizerfactory"
	"k8s.io/apiserver/pkg/cel/environment"
	"k8s.io/apiserver/pkg/cel/library"
)

type outcome struct {
	Expression   string `json:"expression"`
	CompileError string `json:"compileError,omitempty"`
	Estimate     uint64 `json:"estimate"`
	Cost         uint64 `json:"cost"`
	Error        string `json:"error,omitempty"`
	// Absent for a value that JSON cannot hold.
	Value any `json:"value,omitempty"`
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func readInput() (structural *schema.Structural, object any) {
	input := json.NewDecoder(os.Stdin)
	var external v1.JSONSchemaProps
	var internal apiextensions.JSONSchemaProps
	check(input.Decode(&external))
	check(v1.Convert_v1_JSONSchemaProps_To_apiextensions_JSONSchemaProps(&external, &internal, nil))
	var text json.RawMessage
	check(input.Decode(&text))
	check(kubejson.Unmarshal(text, &object))
	return must(schema.NewStructural(&internal)), object
}

func main() {
	structural, object := readInput()
	base := environment.MustBaseEnvSet(environment.DefaultCompatibilityVersion())
	// A rule must be a bool, so each expression is the argument of a function, which costs 1.
	var captured ref.Val
	capture := cel.UnaryBinding(func(value ref.Val) ref.Val {
		captured = value
		return types.True
	})
	extended := must(base.Extend(environment.VersionedOptions{
		IntroducedVersion: version.MajorMinor(1, 0),
		EnvOptions: []cel.EnvOption{
			cel.Variable("authorizer", library.AuthorizerType),
			cel.Function("capture", cel.Overload("capture", []*cel.Type{cel.DynType}, cel.BoolType, capture)),
		},
	}))
	variables := map[string]any{
		"self":       rules.UnstructuredToVal(object, structural),
		"authorizer": library.NewAuthorizerVal(&user.DefaultInfo{}, authorizerfactory.NewAlwaysAllowAuthorizer()),
	}
	evaluate := func(expression string) outcome {
		structural.XValidations = v1.ValidationRules{{Rule: "capture(" + expression + ")"}}
		selfType := model.SchemaDeclType(structural, false)
		rule := must(rules.Compile(structural, selfType, limits.PerCallLimit, extended, rules.StoredExpressionsEnvLoader()))[0]
		if rule.Error != nil {
			return outcome{Expression: expression, CompileError: rule.Error.Detail}
		}
		result := outcome{Expression: expression, Estimate: rule.MaxCost - 1}
		_, details, err := rule.Program.ContextEval(context.Background(), variables)
		if err != nil {
			result.Error = err.Error()
			return result
		}
		result.Cost = *details.ActualCost() - 1
		if value, err := captured.ConvertToNative(reflect.TypeFor[*structpb.Value]()); err == nil {
			result.Value = value.(*structpb.Value).AsInterface()
		}
		return result
	}
	output := json.NewEncoder(os.Stdout)
	for _, expression := range append(allCalls(base.StoredExpressionsEnv()), os.Args[1:]...) {
		check(output.Encode(evaluate(expression)))
	}
}
