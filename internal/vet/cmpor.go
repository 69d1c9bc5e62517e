//go:build lint

package main

import (
	"go/ast"
	"go/types"

	"golang.org/x/tools/go/analysis"
	"golang.org/x/tools/go/analysis/passes/inspect"
	"golang.org/x/tools/go/ast/inspector"
)

var cmpOrAnalyzer = &analysis.Analyzer{
	Name: "cmpor",
	Doc: `report cmp.Or on errors

The expression cmp.Or(f(), g()) reads as if it stopped at the first error, but it always calls g.`,
	Requires: []*analysis.Analyzer{inspect.Analyzer},
	Run:      checkCmpOr,
}

var errorType = types.Universe.Lookup("error").Type().Underlying().(*types.Interface)

// checkCmpOr reports each instantiation of cmp.Or with a type that implements error.
func checkCmpOr(pass *analysis.Pass) (any, error) {
	for id := range inspector.All[*ast.Ident](pass.ResultOf[inspect.Analyzer].(*inspector.Inspector)) {
		f, ok := pass.TypesInfo.Uses[id].(*types.Func)
		if !ok || f.Name() != "Or" || f.FullName() != "cmp.Or" {
			continue
		}
		if args := pass.TypesInfo.Instances[id].TypeArgs; args.Len() == 1 && types.Implements(args.At(0), errorType) {
			pass.Reportf(id.Pos(), "cmp.Or on errors runs every call: return early, or use errors.Join for clean-up")
		}
	}
	return nil, nil
}
