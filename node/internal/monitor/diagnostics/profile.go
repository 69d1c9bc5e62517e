package diagnostics

import (
	"bytes"
	"context"
	"runtime/pprof"
	"time"

	"gatemesh/internal/loop"
)

// profileTime is how long a CPU profile takes. With partTimeout it is below gatewayTimeout. Tests reduce it.
var profileTime = 10 * time.Second

// profileCPU returns a CPU profile of this process, in the format of pprof. It describes only the program, so it needs no
// redaction.
func profileCPU(ctx context.Context) reportFile {
	f := reportFile{Name: "cpu.pprof"}
	var profile bytes.Buffer
	if err := pprof.StartCPUProfile(&profile); err != nil {
		f.Problem = "another profile is being recorded; try again"
		return f
	}
	_ = loop.Sleep(ctx, profileTime) // the caller notices that ctx has ended
	pprof.StopCPUProfile()
	if profile.Len() > maxFile {
		f.Problem = "the profile is too large"
		return f
	}
	f.Binary = profile.Bytes()
	return f
}
