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

//go:generate go run -C web .

//go:embed web/dist
var dist embed.FS

// pageFile is a file of the page, ready to be sent.
type pageFile struct {
	plain, compressed []byte
	etag, contentType string
}

// pageFiles returns the page's files by URL path. It loads them on first use, so an unused page costs no memory.
var pageFiles = sync.OnceValue(func() map[string]pageFile {
	files := map[string]pageFile{}
	names, _ := fs.Glob(dist, "web/dist/*") // reading an embed.FS cannot fail
	for _, name := range names {
		plain, _ := dist.ReadFile(name)
		var compressed bytes.Buffer
		z := gzip.NewWriter(&compressed)
		_, _ = z.Write(plain)
		_ = z.Close()
		contentType := mime.TypeByExtension(path.Ext(name))
		if path.Ext(name) == ".js" { // the Windows registry may map .js to text/plain
			contentType = "text/javascript; charset=utf-8"
		}
		url := "/" + strings.TrimSuffix(path.Base(name), "index.html")
		files[url] = pageFile{plain, compressed.Bytes(), fmt.Sprintf(`W/"%.12x"`, sha256.Sum256(plain)), contentType}
	}
	return files
})

func servePage(w http.ResponseWriter, r *http.Request) {
	f, ok := pageFiles()[r.URL.Path]
	if !ok || r.Method != http.MethodGet && r.Method != http.MethodHead {
		http.NotFound(w, r)
		return
	}
	h, body := w.Header(), f.plain
	h.Set("Content-Type", f.contentType)
	h.Set("Cache-Control", "no-cache") // so that a gateway update shows immediately
	h.Set("ETag", f.etag)
	h.Set("Vary", "Accept-Encoding")
	if strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
		h.Set("Content-Encoding", "gzip")
		body = f.compressed
	}
	r.Header.Del("Range")
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(body))
}
