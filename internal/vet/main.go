//go:build lint

// Vet runs the analyzers of `go vet` and the project's own analyzer in one pass. The function vet in .ci/common.sh
// builds and runs it. The build tag keeps the analyzers out of `go test ./...`, because they are slow to compile.
package main

import (
	"golang.org/x/tools/go/analysis/suite/vet"
	"golang.org/x/tools/go/analysis/unitchecker"
)

func main() {
	unitchecker.Main(append(vet.Suite, cmpOrAnalyzer)...)
}
