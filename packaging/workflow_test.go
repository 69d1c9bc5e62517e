package packaging_test

import (
	"os"
	"regexp"
	"testing"
)

// A release can be reproduced only with the same tools.
func TestReleaseWorkflowPinsTools(t *testing.T) {
	find := func(path, pattern string) string {
		t.Helper()
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		m := regexp.MustCompile(pattern).FindSubmatch(text)
		if m == nil {
			t.Fatalf("%s has no match for %s", path, pattern)
		}
		return string(m[1])
	}
	const workflow = "../.github/workflows/release.yml"
	find(workflow, `micromamba-version: "(\d+\.\d+\.\d+-\d+)"`)
	pinned := find(workflow, `go-version: "(\d+\.\d+\.\d+)"`)
	needed := find("../go.mod", `(?m)^go (\S+)`)
	if pinned != needed { // release.sh would download another version
		t.Errorf("the workflow has Go %s, but go.mod needs %s", pinned, needed)
	}
}
