package api

import (
	"regexp"
	"strings"
)

// FlagAdvice says where a gateway's flags are changed, if not on the command line of `gatemesh up`; otherwise it is "".
//
// A hint does not know how the gateway was installed. So a hint never names `gatemesh up` for a gateway that runs, but says
// "start … with --flag", and [FlagAdvice.AddTo] completes it.
type FlagAdvice string

// Adviser is implemented by a [Service] whose errors get a FlagAdvice.
type Adviser interface {
	FlagAdvice() FlagAdvice
}

var startWithFlag = regexp.MustCompile("\\b(re)?start\\b[^;`]* --[a-z]")

// AddTo returns hint, followed by the advice if hint asks to start a gateway with a flag. A hint about --data is left as it is, because
// a service and a container have a fixed data directory.
func (a FlagAdvice) AddTo(hint string) string {
	if a == "" || !startWithFlag.MatchString(hint) || strings.Contains(hint, "--data ") {
		return hint
	}
	return hint + " (" + string(a) + ")"
}
