package admin

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"io"
	"net/http/httptest"
	"net/url"
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/google/go-cmp/cmp"
)

// TestDocsLinks fails if a link in the rendered documentation, or a link from the page to it, leads nowhere.
func TestDocsLinks(t *testing.T) {
	wantTarget := func(from, link string) {
		t.Helper()
		u, err := (&url.URL{Path: from}).Parse(link)
		if err != nil || u.IsAbs() {
			return
		}
		if _, inPage := pageFiles()[u.Path]; inPage {
			return
		}
		switch f, found := docFiles()[u.Path]; {
		case !found:
			t.Errorf("%s: the link %s leads to no file", from, link)
		case u.Fragment != "" && !bytes.Contains(f.plain, []byte(` id="`+u.Fragment+`"`)):
			t.Errorf("%s: the link %s leads to no heading", from, link)
		}
	}
	href := regexp.MustCompile(`(?:href|src)="([^"]*)"`)
	for path, f := range docFiles() {
		for _, m := range href.FindAllSubmatch(f.plain, -1) {
			wantTarget(path, string(m[1]))
		}
	}
	for _, s := range sectionsIn(t, docFiles()) {
		wantTarget("/docs/", s.URL)
	}
	wantTarget("/docs/", "reference/gatemesh.schema.json")
	source, err := os.ReadFile("web/src/help.tsx")
	if err != nil {
		t.Fatal(err)
	}
	links := regexp.MustCompile(`"([\w/-]+\.md[^"]*)"`).FindAllSubmatch(source, -1)
	if len(links) == 0 {
		t.Fatal("help.tsx has no link to the documentation, want some")
	}
	for _, m := range links {
		wantTarget("/", "docs/"+string(m[1]))
	}
}

func sectionsIn(t *testing.T, files map[string]pageFile) (all []docSection) {
	t.Helper()
	if err := json.Unmarshal(files["/docs/search.json"].plain, &all); err != nil {
		t.Fatal(err)
	}
	return all
}

func TestDocsSections(t *testing.T) {
	const source = "# The `a`\n\nOne\n[two](b.md).\n\n## B (C)\n\n    # code\n\n| x | y |\n|-|-|\n| 1 | 2 |\n"
	got := sectionsIn(t, renderDocs(fstest.MapFS{
		"README.md":   {Data: []byte("# Index\n")},
		"design/a.md": {Data: []byte(source)},
	}))
	want := []docSection{
		{URL: "design/a.md", Page: "The a", Text: "One two."},
		{URL: "design/a.md#b-c", Page: "The a", Heading: "B (C)", Text: "# code x y 1 2"},
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("sections in search.json (-want +got):\n%s", diff)
	}
}

// A rendered page has nothing that the content security policy forbids, and no link to a file that is not served.
func TestDocsKeepToThePolicy(t *testing.T) {
	const source = "# A <b>\n\n<script>alert(1)</script>\n\n[the *code*](../main.go)\n\n| n |\n|--:|\n| 1 |\n"
	page := string(renderDocs(fstest.MapFS{"a.md": {Data: []byte(source)}})["/docs/a.md"].plain)
	for _, unwanted := range []string{"<script>", "alert", "<b>", "style=", "main.go"} {
		if strings.Contains(page, unwanted) {
			t.Errorf("the page has %q:\n%s", unwanted, page)
		}
	}
	for _, want := range []string{"<p>the <em>code</em></p>", `<td align="right">1</td>`} {
		if !strings.Contains(page, want) {
			t.Errorf("the page lacks %q:\n%s", want, page)
		}
	}
}

func TestDocsInSubdirectories(t *testing.T) {
	files := renderDocs(fstest.MapFS{
		"docs.go":             {},
		"images/map.png":      {Data: []byte("PNG")},
		"tutorials/README.md": {Data: []byte("# Tutorials\n\n![map](../images/map.png) [all](./)\n")},
	})
	if len(files) != 4 {
		t.Errorf("renderDocs returns %d files, want 4: the image, the README, its directory and search.json", len(files))
	}
	image := files["/docs/images/map.png"]
	if image.contentType != "image/png" {
		t.Errorf("the image has the type %q, want image/png", image.contentType)
	}
	if string(image.plain) != "PNG" {
		t.Errorf("the image has the content %q, want PNG", image.plain)
	}
	for _, want := range []string{`<img src="../images/map.png"`, `<a href="./">`, `href="../../app.css"`} {
		if page := string(files["/docs/tutorials/"].plain); !strings.Contains(page, want) {
			t.Errorf("the page lacks %s:\n%s", want, page)
		}
	}
}

func TestPageIsSentInAnAcceptedEncoding(t *testing.T) {
	for accepted, encoding := range map[string]string{"": "", "gzip": "gzip", "gzip, deflate, br, zstd": "br"} {
		r := httptest.NewRequest("GET", "/app.js", nil)
		r.Header.Set("Accept-Encoding", accepted)
		w := httptest.NewRecorder()
		serveFiles(pageFiles).ServeHTTP(w, r)
		if got := w.Header().Get("Content-Encoding"); got != encoding {
			t.Fatalf("with %q the encoding is %q, want %q", accepted, got, encoding)
		}
		var body io.Reader = w.Body
		want := pageFiles()["/app.js"].plain
		switch encoding {
		case "br":
			want, _ = dist.ReadFile("web/dist/app.js.br")
		case "gzip":
			body, _ = gzip.NewReader(body)
		}
		got, err := io.ReadAll(body)
		if err != nil {
			t.Fatalf("with %q, read the body: %v", accepted, err)
		}
		if !bytes.Equal(got, want) {
			t.Errorf("with %q the body has %d bytes, want the %d bytes of app.js", accepted, len(got), len(want))
		}
	}
}
