package apidoc

import (
	"go/parser"
	"go/token"
	"slices"
	"strings"
	"testing"
)

func TestDescribe(t *testing.T) {
	const code = `package api
		const (
			Up   = "up" // it works
			Down = "down"
		)
		const Wait = 2 * 24 * time.Hour
		var States = []string{Down, "gone"}
		var AddLink = op[Link, Link]("POST /v1/links", admins, "Add a link")
		type Link struct {
			ID       string 'json:"id"'
			LastSeen string 'json:"last_seen,omitempty"'
		}`
	file, err := parser.ParseFile(token.NewFileSet(), "", strings.ReplaceAll(code, "'", "`"), parser.ParseComments)
	if err != nil {
		t.Fatal(err)
	}
	s := newSource()
	s.addFile(file)
	for _, c := range []struct {
		comment, want string
		values        []string
	}{
		{"LastSeen is nil after Wait", "`last_seen` is null after 48 hours", nil},
		{"ID of a [Link]; see [AddLink] and Link.ID", "ID of a Link; see `addLink` and `Link.id`", nil},
		{`HOST[:PORT] or "Up"`, `HOST[:PORT] or "Up"`, nil},
		{"one of these", "one of these", nil},
		{"one of Up, …", `one of "up", "down"` + "\n" + `- "up": it works`, []string{"up", "down"}},
		{`one of Down or "x"; "": Up`, `one of "down", "x"; "": "up"`, []string{"down", "x", ""}},
		{"one of States", `one of "down", "gone"`, []string{"down", "gone"}},
		{"one of Dwon", "", nil},
	} {
		got, values, err := s.describe(c.comment, "Link")
		if got != c.want || !slices.Equal(values, c.values) || (err != nil) != (c.want == "") {
			t.Errorf("%s: %q, %q, %v", c.comment, got, values, err)
		}
	}
}

func TestFieldNeedsAComment(t *testing.T) {
	s, err := Read("../../../..")
	if err != nil {
		t.Fatal(err)
	}
	delete(s.comments, "User.Created")
	if _, err := s.OpenAPI(); err == nil || err.Error() != "User.Created needs a comment" {
		t.Errorf("got %v", err)
	}
}
