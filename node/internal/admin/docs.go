package admin

import (
	"bytes"
	"encoding/json"
	"fmt"
	"html"
	"io/fs"
	"maps"
	"net/url"
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/yuin/goldmark"
	"github.com/yuin/goldmark/ast"
	"github.com/yuin/goldmark/extension"
	"github.com/yuin/goldmark/parser"
	"github.com/yuin/goldmark/text"

	"gatemesh/docs"
)

// docFiles returns the rendered documentation by URL path. It renders on first use, so unread documentation costs no
// memory.
var docFiles = sync.OnceValue(func() map[string]pageFile { return renderDocs(docs.Files) })

// assetTypes are the content types of the files that are served unchanged, by file extension.
var assetTypes = map[string]string{
	".gif":  "image/gif",
	".jpeg": "image/jpeg",
	".jpg":  "image/jpeg",
	".png":  "image/png",
	".svg":  "image/svg+xml",
	".webp": "image/webp",
	".json": "application/json",
}

// renderDocs returns the assets of fsys, and an HTML page for each Markdown file. A page keeps its file's name, so that
// the links between the files work unchanged. A directory shows its README.md. HTML in the files is omitted.
// The file search.json has the sections of all pages but the indexes.
func renderDocs(fsys fs.FS) map[string]pageFile {
	names := docNames(fsys)
	markdown := goldmark.New(
		goldmark.WithParserOptions(parser.WithAutoHeadingID()),
		// The default method uses style attributes, which the content security policy forbids.
		goldmark.WithExtensions(
			extension.NewTable(extension.WithTableCellAlignMethod(extension.TableCellAlignAttribute)),
		),
	)
	files := map[string]pageFile{}
	var sections []docSection
	for _, at := range slices.Sorted(maps.Keys(names)) { // so search.json has the same ETag at all gateways
		name := names[at]
		source, _ := fs.ReadFile(fsys, name)
		if contentType := assetTypes[path.Ext(name)]; contentType != "" {
			files[at] = newPageFile(source, contentType)
			continue
		}
		tree := markdown.Parser().Parse(text.NewReader(source))
		unlinkMissing(tree, func(link []byte) bool {
			u, err := (&url.URL{Path: at}).Parse(string(link))
			return err != nil || (!u.IsAbs() && names[u.Path] == "")
		})
		if path.Base(name) != "README.md" {
			sections = append(sections, sectionsOf(name, source, tree)...)
		}
		var body bytes.Buffer
		_ = markdown.Renderer().Render(&body, source, tree) // writing to memory cannot fail
		// Markdown requires a header row even if it is empty, but an empty header confuses screen readers.
		// A wide table scrolls, so it must be focusable for people who use a keyboard.
		accessible := strings.NewReplacer(
			"<th></th>", "<td></td>",
			"<table>", `<table tabindex="0">`,
		).Replace(body.String())
		page := docPage(name, source, []byte(accessible))
		files[at] = newPageFile(page, "text/html; charset=utf-8")
	}
	index, _ := json.Marshal(sections) // strings cannot fail
	files["/docs/search.json"] = newPageFile(index, assetTypes[".json"])
	return files
}

// docNames returns the name of the file in fsys for each URL path that is served.
func docNames(fsys fs.FS) map[string]string {
	names := map[string]string{}
	_ = fs.WalkDir(fsys, ".", func(name string, _ fs.DirEntry, _ error) error { // reading an embed.FS cannot fail
		if ext := path.Ext(name); ext == ".md" || assetTypes[ext] != "" {
			names["/docs/"+name] = name
		}
		if dir, file := path.Split(name); file == "README.md" {
			names["/docs/"+dir] = name
		}
		return nil
	})
	return names
}

// A docSection is a heading and the text up to the next heading. web/src/docs_index.ts searches the sections.
type docSection struct {
	URL     string `json:"url"`     // relative to /docs/
	Page    string `json:"page"`    // the page's title
	Heading string `json:"heading"` // "" for the text below the title
	Text    string `json:"text"`
}

// sectionsOf splits the parsed Markdown file with the given name at its headings.
func sectionsOf(name string, source []byte, tree ast.Node) []docSection {
	all := []docSection{{URL: name}}
	for block := tree.FirstChild(); block != nil; block = block.NextSibling() {
		last := &all[len(all)-1]
		words := plainText(block, source)
		switch {
		case block.Kind() != ast.KindHeading:
			last.Text = strings.TrimSpace(last.Text + " " + words)
		case block == tree.FirstChild():
			last.Page = words
		default:
			id, _ := block.AttributeString("id") // the parser gives each heading an ID
			all = append(all, docSection{URL: fmt.Sprintf("%s#%s", name, id), Page: last.Page, Heading: words})
		}
	}
	return all
}

// plainText returns the words of a block without markup, separated by single spaces.
func plainText(block ast.Node, source []byte) string {
	var b strings.Builder
	_ = ast.Walk(block, func(node ast.Node, entering bool) (ast.WalkStatus, error) { // returns no error
		if !entering {
			return ast.WalkContinue, nil
		}
		if node.Type() == ast.TypeBlock {
			b.WriteByte(' ')
		}
		switch n := node.(type) {
		case *ast.Text:
			b.Write(n.Value(source))
			if n.SoftLineBreak() || n.HardLineBreak() {
				b.WriteByte(' ')
			}
		case *ast.CodeBlock, *ast.FencedCodeBlock:
			b.Write(n.Lines().Value(source))
		}
		return ast.WalkContinue, nil
	})
	return strings.Join(strings.Fields(b.String()), " ")
}

// unlinkMissing replaces links to files that the gateway does not serve, such as source code, by their text.
func unlinkMissing(node ast.Node, isMissing func(link []byte) bool) {
	for child := node.FirstChild(); child != nil; {
		next := child.NextSibling()
		unlinkMissing(child, isMissing)
		if link, ok := child.(*ast.Link); ok && isMissing(link.Destination) {
			for link.HasChildren() {
				node.InsertBefore(node, link, link.FirstChild())
			}
			node.RemoveChild(node, link)
		}
		child = next
	}
}

// docPage returns a whole HTML page for the rendered body of a Markdown file. The file's first line is the title. The
// page's URLs are relative, because a reverse proxy may add a path.
func docPage(name string, source, body []byte) []byte {
	first, _, _ := bytes.Cut(source, []byte("\n"))
	title := strings.ReplaceAll(strings.Trim(string(first), "# \r"), "`", "")
	root := strings.Repeat("../", 1+strings.Count(name, "/"))
	return fmt.Appendf(nil, `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>%[1]s · gatemesh</title>
<link rel="icon" href="%[2]sicon.svg">
<link rel="stylesheet" href="%[2]sapp.css">
<script type="module" src="%[2]sdocs.js"></script>
<body class="docs">
<header>
<a class="brand" href="%[2]s"><img src="%[2]sicon.svg" alt="" width="26" height="26">gatemesh</a>
<a href="%[2]sdocs/">All documentation</a>
<div role="search">
<input type="search" aria-label="Search the documentation" placeholder="Search the documentation" maxlength="200"
 autocomplete="off" autocapitalize="none">
</div>
</header>
<main>
<div class="results" hidden><h1>Search</h1><p role="status"></p><ol></ol></div>
<article>
%[3]s
</article>
</main>
</body>
</html>
`, html.EscapeString(title), root, body)
}
