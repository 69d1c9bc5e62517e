// Package docs holds the documentation, which every gateway serves beside its web page.
package docs

import "embed"

// Files holds this directory with all its subdirectories. README.md is the index.
//
//go:embed *
var Files embed.FS
