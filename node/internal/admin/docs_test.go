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
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// TestDocsLinks fails if a link in the rendered documentation, or a link from the page to it, leads nowhere.
func TestDocsLinks(t *testing.T) {
	follow := func(from, link string) {
		t.Helper()
		u, err := (&url.URL{Path: from}).Parse(link)
		if err != nil || u.IsAbs() {
			return
		}
		f, found := docFiles()[u.Path]
		if _, inPage := pageFiles()[u.Path]; !inPage && (!found || (u.Fragment != "" && !bytes.Contains(f.plain, []byte(` id="`+u.Fragment+`"`)))) {
			t.Errorf("%s: the link %s leads nowhere", from, link)
		}
	}
	href := regexp.MustCompile(`(?:href|src)="([^"]*)"`)
	for path, f := range docFiles() {
		for _, m := range href.FindAllSubmatch(f.plain, -1) {
			follow(path, string(m[1]))
		}
	}
	for _, s := range sectionsIn(t, docFiles()) {
		follow("/docs/", s.URL)
	}
	follow("/docs/", "reference/gatemesh.schema.json")
	source, err := os.ReadFile("web/src/help.tsx")
	links := regexp.MustCompile(`"([\w/-]+\.md[^"]*)"`).FindAllSubmatch(source, -1)
	if err != nil || len(links) == 0 {
		t.Fatalf("found %d links in the page: %v", len(links), err)
	}
	for _, m := range links {
		follow("/", "docs/"+string(m[1]))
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
		"how-to/a.md": {Data: []byte(source)},
	}))
	want := []docSection{
		{URL: "how-to/a.md", Page: "The a", Text: "One two."},
		{URL: "how-to/a.md#b-c", Page: "The a", Heading: "B (C)", Text: "# code x y 1 2"},
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestDocsKeepToThePolicy(t *testing.T) {
	const source = "# A <b>\n\n<script>alert(1)</script>\n\n[the *code*](../main.go)\n\n| n |\n|--:|\n| 1 |\n"
	page := string(renderDocs(fstest.MapFS{"a.md": {Data: []byte(source)}})["/docs/a.md"].plain)
	for _, unwanted := range []string{"<script>", "alert", "<b>", "style=", "main.go"} {
		if strings.Contains(page, unwanted) {
			t.Errorf("the page has %q:\n%s", unwanted, page)
		}
	}
	if !strings.Contains(page, "<p>the <em>code</em></p>") || !strings.Contains(page, `<td align="right">1</td>`) {
		t.Errorf("the page lacks the link's text or the table:\n%s", page)
	}
}

func TestDocsInSubdirectories(t *testing.T) {
	files := renderDocs(fstest.MapFS{
		"docs.go":             {},
		"images/map.png":      {Data: []byte("PNG")},
		"tutorials/README.md": {Data: []byte("# Tutorials\n\n![map](../images/map.png) [all](./)\n")},
	})
	if image := files["/docs/images/map.png"]; len(files) != 4 || image.contentType != "image/png" || string(image.plain) != "PNG" {
		t.Errorf("%d files; the image is %q of type %q", len(files), image.plain, image.contentType)
	}
	for _, want := range []string{`<img src="../images/map.png"`, `<a href="./">`, `href="../../app.css"`} {
		if page := string(files["/docs/tutorials/"].plain); !strings.Contains(page, want) {
			t.Errorf("the page lacks %s:\n%s", want, page)
		}
	}
}

func TestPageIsSentInAnAcceptedEncoding(t *testing.T) {
	for accepted, encoding := range map[string]string{"": "", "gzip": "gzip", "gzip, deflate, br, zstd": "br"} {
		r, w := httptest.NewRequest("GET", "/app.js", nil), httptest.NewRecorder()
		r.Header.Set("Accept-Encoding", accepted)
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
		if got, err := io.ReadAll(body); err != nil || !bytes.Equal(got, want) {
			t.Errorf("with %q: %d bytes, %v; want the %d bytes of app.js", accepted, len(got), err, len(want))
		}
	}
}
