//go:build lint

package main

import (
	"testing"

	"golang.org/x/tools/go/analysis/analysistest"
)

func TestCmpOr(t *testing.T) {
	analysistest.Run(t, analysistest.TestData(), cmpOrAnalyzer, "example")
}
