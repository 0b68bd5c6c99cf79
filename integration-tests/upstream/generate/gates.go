package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"k8s.io/apiserver/pkg/util/feature"
	"k8s.io/component-base/featuregate"
	_ "k8s.io/kubernetes/pkg/features"
)

// The minor versions that --emulated-version accepts.
var levels = []uint{35, 36, 37}

// gateTable lists every feature gate with its default at each level.
func gateTable() string {
	gates := feature.DefaultMutableFeatureGate.GetAllVersioned()
	delete(gates, "AllAlpha")
	delete(gates, "AllBeta")
	var out strings.Builder
	fmt.Fprintf(&out, "gates! {\n    levels: %d..=%d;\n", levels[0], levels[len(levels)-1])
	for _, name := range slices.Sorted(maps.Keys(gates)) {
		var defaults []string
		for _, level := range levels {
			defaults = append(defaults, defaultAt(gates[name], level))
		}
		fmt.Fprintf(&out, "    %s: [%s],\n", name, strings.Join(defaults, ", "))
	}
	return out.String() + "}\n"
}

func defaultAt(specs featuregate.VersionedSpecs, level uint) string {
	state := "Absent"
	for _, spec := range specs {
		if spec.Version.Minor() > level {
			break
		}
		state = "Off"
		if spec.Default {
			state = "On"
		}
		if spec.LockToDefault {
			state = "Locked" + state
		}
	}
	return state
}
