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
		name       string
		comment    string
		want       string
		wantValues []string
		wantErr    bool
	}{
		{
			name:    "a field, nil and a duration",
			comment: "LastSeen is nil after Wait",
			want:    "`last_seen` is null after 48 hours",
		},
		{
			name:    "links",
			comment: "ID of a [Link]; see [AddLink] and Link.ID",
			want:    "ID of a Link; see `addLink` and `Link.id`",
		},
		{
			name:    "placeholders and quotations stay",
			comment: `HOST[:PORT] or "Up"`,
			want:    `HOST[:PORT] or "Up"`,
		},
		{
			name:    "no enum",
			comment: "one of these",
			want:    "one of these",
		},
		{
			name:       "a block of constants",
			comment:    "one of Up, …",
			want:       `one of "up", "down"` + "\n" + `- "up": it works`,
			wantValues: []string{"up", "down"},
		},
		{
			name:       "a constant, a string and the empty string",
			comment:    `one of Down or "x"; "": Up`,
			want:       `one of "down", "x"; "": "up"`,
			wantValues: []string{"down", "x", ""},
		},
		{
			name:       "a list",
			comment:    "one of States",
			want:       `one of "down", "gone"`,
			wantValues: []string{"down", "gone"},
		},
		{
			name:    "a misspelled constant",
			comment: "one of Dwon",
			wantErr: true,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, values, err := s.describe(c.comment, "Link")
			if (err != nil) != c.wantErr {
				t.Errorf("describe(%q) returns the error %v, want an error: %v", c.comment, err, c.wantErr)
			}
			if got != c.want {
				t.Errorf("describe(%q) = %q, want %q", c.comment, got, c.want)
			}
			if !slices.Equal(values, c.wantValues) {
				t.Errorf("describe(%q) returns the values %q, want %q", c.comment, values, c.wantValues)
			}
		})
	}
}

func TestFieldNeedsAComment(t *testing.T) {
	s, err := Read("../../../..")
	if err != nil {
		t.Fatal(err)
	}
	delete(s.comments, "User.Created")
	const want = "User.Created needs a comment"
	if _, err := s.OpenAPI(); err == nil || err.Error() != want {
		t.Errorf("OpenAPI = %v, want the error %q", err, want)
	}
}
