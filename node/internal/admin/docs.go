package admin

import (
	"bytes"
	"fmt"
	"html"
	"io/fs"
	"net/url"
	"path"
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
	".gif": "image/gif", ".jpeg": "image/jpeg", ".jpg": "image/jpeg", ".png": "image/png", ".svg": "image/svg+xml",
	".webp": "image/webp",
	".json": "application/json",
}

// renderDocs returns the assets of fsys, and an HTML page for each Markdown file. A page keeps its file's name, so that
// the links between the files work unchanged. A directory shows its README.md. HTML in the files is omitted.
func renderDocs(fsys fs.FS) map[string]pageFile {
	names := map[string]string{} // the file for each URL path

	_ = fs.WalkDir(fsys, ".", func(name string, _ fs.DirEntry, _ error) error { // reading an embed.FS cannot fail
		if ext := path.Ext(name); ext == ".md" || assetTypes[ext] != "" {
			names["/docs/"+name] = name
		}
		if dir, file := path.Split(name); file == "README.md" {
			names["/docs/"+dir] = name
		}
		return nil
	})
	markdown := goldmark.New(
		goldmark.WithParserOptions(parser.WithAutoHeadingID()),
		// The default method uses style attributes, which the content security policy forbids.
		goldmark.WithExtensions(
			extension.NewTable(extension.WithTableCellAlignMethod(extension.TableCellAlignAttribute)),
		),
	)
	files := map[string]pageFile{}
	for at, name := range names {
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
		var body bytes.Buffer
		_ = markdown.Renderer().Render(&body, source, tree) // writing to memory cannot fail
		// Markdown requires a header row even if it is empty, but an empty header confuses screen readers.
		// A wide table scrolls, so it must be focusable for people who use a keyboard.
		accessible := strings.NewReplacer("<th></th>", "<td></td>", "<table>",
			`<table tabindex="0">`).Replace(body.String())
		page := docPage(name, source, []byte(accessible))
		files[at] = newPageFile(page, "text/html; charset=utf-8")
	}
	return files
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
<body class="docs">
<header>
<a class="brand" href="%[2]s"><img src="%[2]sicon.svg" alt="" width="26" height="26">gatemesh</a>
<a href="%[2]sdocs/">All documentation</a>
</header>
<main>
%[3]s
</main>
</body>
</html>
`, html.EscapeString(title), root, body)
}
