package admin

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"embed"
	"fmt"
	"io/fs"
	"mime"
	"net/http"
	"path"
	"strings"
	"sync"
	"time"
)

//go:generate go run -C web -tags lint .

//go:embed web/dist
var dist embed.FS

// openAPI is the OpenAPI document; see package apidoc.
//
//go:embed openapi.json
var openAPI []byte

// pageFile is a file of the page, ready to be sent.
type pageFile struct {
	plain, gzip       []byte
	brotli            []byte // nil if there is no such version
	etag, contentType string
}

func newPageFile(plain []byte, contentType string) pageFile {
	var compressed bytes.Buffer
	z := gzip.NewWriter(&compressed)
	_, _ = z.Write(plain) // writing to memory cannot fail
	_ = z.Close()
	return pageFile{
		plain:       plain,
		gzip:        compressed.Bytes(),
		etag:        fmt.Sprintf(`W/"%.12x"`, sha256.Sum256(plain)),
		contentType: contentType,
	}
}

// pageFiles returns the page's files by URL path. It loads them on first use, so an unused page costs no memory.
var pageFiles = sync.OnceValue(func() map[string]pageFile {
	files := map[string]pageFile{}
	names, _ := fs.Glob(dist, "web/dist/*") // reading an embed.FS cannot fail
	for _, name := range names {
		if path.Ext(name) == ".br" {
			continue
		}
		plain, _ := dist.ReadFile(name)
		contentType := mime.TypeByExtension(path.Ext(name))
		if path.Ext(name) == ".js" { // the Windows registry may map .js to text/plain
			contentType = "text/javascript; charset=utf-8"
		}
		url := "/" + strings.TrimSuffix(path.Base(name), "index.html")
		f := newPageFile(plain, contentType)
		f.brotli, _ = dist.ReadFile(name + ".br") // only the large files have a Brotli version
		files[url] = f
	}
	return files
})

// serveFiles is a handler for the files that the function returns by URL path.
type serveFiles func() map[string]pageFile

func (files serveFiles) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f, ok := files()[r.URL.Path]
	if !ok || (r.Method != http.MethodGet && r.Method != http.MethodHead) {
		http.NotFound(w, r)
		return
	}
	body := f.plain
	h := w.Header()
	h.Set("Content-Type", f.contentType)
	h.Set("Cache-Control", "no-cache") // so that a gateway update shows immediately
	h.Set("ETag", f.etag)
	h.Set("Vary", "Accept-Encoding")
	switch accepted := r.Header.Get("Accept-Encoding"); {
	case f.brotli != nil && strings.Contains(accepted, "br"):
		h.Set("Content-Encoding", "br")
		body = f.brotli
	case strings.Contains(accepted, "gzip"):
		h.Set("Content-Encoding", "gzip")
		body = f.gzip
	}
	r.Header.Del("Range")
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(body))
}
