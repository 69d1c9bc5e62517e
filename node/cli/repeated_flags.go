package cli

import (
	"slices"
	"strings"

	"github.com/urfave/cli/v2"
)

// listValues are the names that the help gives to a value that is a list with commas. A name that ends with ",…" is a
// list too.
var listValues = []string{"ADDRESSES", "DOMAINS", "GATEWAYS", "LIST", "NAMES", "PREFIXES"}

// takesList reports whether the value of f is a list with commas.
func takesList(f cli.Flag) bool {
	if _, ok := f.(*cli.StringSliceFlag); ok {
		return true
	}
	d, ok := f.(cli.DocGenerationFlag)
	if !ok || !d.TakesValue() {
		return false
	}
	value, _, _ := strings.Cut(strings.TrimPrefix(d.GetUsage(), "`"), "`")
	return slices.Contains(listValues, value) || strings.HasSuffix(value, ",…")
}

// collectsValues reports whether f itself keeps the values of all its occurrences.
func collectsValues(f cli.Flag) bool {
	switch f := f.(type) {
	case *cli.StringSliceFlag:
		return true
	case *cli.GenericFlag:
		switch f.Value.(type) {
		case *groupRoles, *ruleEnds:
			return true
		}
	}
	return false
}

// lastValueWins reports whether the command at path lets a repeated flag replace its earlier value. Services and
// containers append flags to those of a unit or an image in this way.
func lastValueWins(path []*cli.Command) bool {
	return len(path) > 0 && (path[0].Name == "up" || path[0].Name == "connect" || path[len(path)-1].Name == benchGateway)
}

// A flagUse is an occurrence of a flag on the command line.
type flagUse struct {
	flag  cli.Flag
	value string   // "true" for a flag without a value
	args  []string // the one or two arguments that hold the flag and its value
	next  string   // the argument after these, or ""
}

// combineFlags makes sure that package flag, which keeps only a flag's last value, loses none. It adds the earlier
// items of a list to the args of each later use, and refuses another flag with two values. Its errors quote no value,
// which may be a secret.
func combineFlags(uses []flagUse, path []*cli.Command) error {
	values := map[string]string{}
	for _, use := range uses {
		name := use.flag.Names()[0]
		isList := takesList(use.flag)
		if isList && strings.HasSuffix(use.value, ",") && use.next != "" && use.next[0] != '-' {
			return usagef("the value of --%s ends with a comma; write the list without spaces, as in --%[1]s a,b", name)
		}
		earlier, repeated := values[name]
		switch {
		case !repeated || earlier == use.value || collectsValues(use.flag) || lastValueWins(path):
			values[name] = use.value
		case !isList:
			return usagef("--%s is given more than once, but takes only one value", name)
		case isEmptyList(earlier) || isEmptyList(use.value):
			return usagef("--%s is given both with items and as none or empty", name)
		default:
			values[name] = earlier + "," + use.value
			last := &use.args[len(use.args)-1]
			*last = strings.TrimSuffix(*last, use.value) + values[name]
		}
	}
	return nil
}

func isEmptyList(value string) bool { return value == "" || value == "none" }
