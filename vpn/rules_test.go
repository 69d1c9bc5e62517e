package vpn

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// values are the constants that testdata/rules.md names.
var values = map[string]any{
	"RekeyAfterMessages":  uint64(RekeyAfterMessages),
	"RejectAfterMessages": uint64(RejectAfterMessages),
	"RekeyAfterTime":      RekeyAfterTime,
	"RejectAfterTime":     RejectAfterTime,
	"RekeyAttemptTime":    RekeyAttemptTime,
	"RekeyTimeout":        RekeyTimeout,
	"KeepaliveTimeout":    KeepaliveTimeout,
	"rekeyTimeoutJitter":  rekeyTimeoutJitter,
	"maxAttempts":         maxAttempts,
	"rekeyOnReceive":      rekeyOnReceive,
	"newHandshakeAfter":   newHandshakeAfter,
	"eraseAfter":          eraseAfter,
	"initiationInterval":  initiationInterval,
	"cookieLifetime":      cookieLifetime,
	"paddingMultiple":     paddingMultiple,
	"initiationSize":      initiationSize,
	"responseSize":        responseSize,
	"cookieSize":          cookieSize,
	"keepaliveSize":       keepaliveSize,
}

// TestRules fails if testdata/rules.md names a test or a file that does not exist, a constant with another value, or a
// rule without a test.
func TestRules(t *testing.T) {
	page, err := os.ReadFile("testdata/rules.md")
	if err != nil {
		t.Fatal(err)
	}
	tests := testNames(t, ".", "../node")
	constants := 0
	for line := range strings.Lines(string(page)) {
		cells := strings.Split(strings.Trim(strings.TrimSpace(line), "|"), "|")
		if !strings.HasPrefix(line, "|") || len(cells) != 4 || strings.Contains(line, "---") || strings.HasSuffix(line, "| tests |\n") {
			continue
		}
		rule := strings.TrimSpace(cells[0])
		documented := strings.TrimSpace(cells[1])
		file := strings.TrimSpace(cells[2])
		if value, ok := values[rule]; ok {
			constants++
			if fmt.Sprint(value) != documented {
				t.Errorf("%s is %v, the page says %s", rule, value, documented)
			}
		} else if _, err := os.Stat(file); err != nil {
			t.Errorf("the rule %q names a missing file: %v", rule, err)
		}
		for name := range strings.SplitSeq(cells[3], ",") {
			name = strings.TrimSpace(name)
			if !tests[name] {
				t.Errorf("%s: there is no test %q", rule, name)
			}
		}
	}
	if constants != len(values) {
		t.Errorf("the page names %d of %d constants", constants, len(values))
	}
}

// testNames are the tests and fuzz targets in and below directories, for all platforms.
func testNames(t *testing.T, dirs ...string) map[string]bool {
	t.Helper()
	names := make(map[string]bool)
	function := regexp.MustCompile(`(?m)^func ((?:Test|Fuzz)\w+)\(`)
	for _, dir := range dirs {
		err := filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(path, "_test.go") {
				return err
			}
			b, err := os.ReadFile(path)
			for _, m := range function.FindAllSubmatch(b, -1) {
				names[string(m[1])] = true
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	return names
}
