package model

import "testing"

func FuzzParseSpeed(f *testing.F) {
	for text, want := range map[string]Speed{
		"20M": 20e6, "2.5 Mb/s": 2.5e6, "500kbit": 500e3, "1.000001G": 1_000_001_000, "100G": 100e9, "100k": 100e3,
		"20": 0, "20MB/s": 0, "99k": 0, "101G": 0, "-1M": 0, "1e3k": 0, "": 0,
	} {
		if got, err := ParseSpeed(text); got != want || (err != nil) != (want == 0) {
			f.Errorf("ParseSpeed(%q) = %d, %v, want %d", text, got, err, want)
		}
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if s, _ := ParseSpeed(text); s != 0 {
			if again, err := ParseTagLimits("a=" + s.String()); err != nil || again["a"] != s {
				t.Errorf("%q is written as %q, which is %v: %v", text, s, again, err)
			}
		}
	})
}

func TestLowestSpeedLimitApplies(t *testing.T) {
	all, err := ParseTagLimits("guest=20M, broken=fast till=2M")
	if err == nil {
		t.Error("a malformed entry was accepted")
	}
	for _, c := range []struct {
		own  Speed
		tags Tags
		want SpeedLimit
	}{
		{want: SpeedLimit{}},
		{tags: "broken,other", want: SpeedLimit{}},
		{tags: "guest,till", want: SpeedLimit{2e6, "till"}},
		{own: 50e6, tags: "guest", want: SpeedLimit{20e6, "guest"}},
		{own: 1e6, tags: "guest", want: SpeedLimit{1e6, ""}},
	} {
		if got := all.Lowest(c.own, c.tags); got != c.want {
			t.Errorf("Lowest(%v, %q) = %+v, want %+v", c.own, c.tags, got, c.want)
		}
	}
}
