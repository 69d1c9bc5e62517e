package clientkind

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "rewrite the table in docs/reference/kinds.md")

func TestOfAndCheck(t *testing.T) {
	for _, k := range All {
		if got := Of(k.Name); got != k {
			t.Errorf("Of(%q) = %+v, want %+v; is the kind declared twice?", k.Name, got, k)
		}
		if err := Check(k.Name); err != nil {
			t.Errorf("Check(%q): %v", k.Name, err)
		}
		if k.Title == "" || k.Evidence == "" {
			t.Errorf("the kind %s lacks its title or its evidence", k.Name)
		}
	}
	for _, name := range []string{"", "Android", "webos"} {
		if got := Of(name).Name; got != Other {
			t.Errorf("Of(%q) is the kind %s, want %s", name, got, Other)
		}
		if err := Check(name); err == nil || !strings.Contains(err.Error(), "android, ios, ") {
			t.Errorf("Check(%q) = %v, want an error that lists the kinds", name, err)
		}
	}
}

var (
	failoverTexts = map[Roaming]string{
		Roams:          "by itself",
		PinsEndpoint:   "by itself, if the file has backup gateways",
		Unverified:     "probably by itself; trusted only with a moving address",
		PinsEachChange: "only with a moving address",
		Never:          "only with a moving address",
	}
	formatTexts = map[Format]string{
		WGQuick:  "wg-quick",
		App:      "QR code, or wg-quick",
		UCI:      "`uci` commands",
		RouterOS: "terminal commands",
		OPNsense: "values for the forms",
	}
)

// TestKindsPage checks the table in docs/reference/kinds.md. The text around the table is written by hand.
func TestKindsPage(t *testing.T) {
	const path = "../../../docs/reference/kinds.md"
	const begin, end = "-update -->\n\n", "\n<!-- End of the generated table. -->"
	table := "| `--for` | client | file | fails over | tested | note |\n|---|---|---|---|---|---|\n"
	for _, k := range All {
		format := formatTexts[k.Format]
		if k.OnePeer {
			format += ", one peer"
		}
		table += fmt.Sprintf("| `%s` | %s | %s | %s | %s | %s |\n", k.Name, k.Title, format, failoverTexts[k.Roaming], k.Evidence, k.Note)
	}
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	head, rest, _ := strings.Cut(strings.ReplaceAll(string(page), "\r\n", "\n"), begin)
	is, tail, found := strings.Cut(rest, end)
	switch {
	case !found:
		t.Fatal("docs/reference/kinds.md has no table")
	case *update:
		if err := os.WriteFile(path, []byte(head+begin+table+end+tail), 0o644); err != nil {
			t.Fatal(err)
		}
	case is != table:
		t.Error("docs/reference/kinds.md does not match the table; run: go test ./node/internal/clientkind -update")
	}
}
