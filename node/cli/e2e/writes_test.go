package e2e

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path"
	"slices"
	"strings"
	"testing"
)

// otherWrites are the methods of the store that write none of the configuration: no network, device, user, rule, setting
// or gateway. Every other method with a context counts as a write of the configuration.
var otherWrites = strings.Fields(`
	AddGrant ChangeGrant PurgeGrants RevokeGrants RefundIfReplaced UseCode UseRecoveryCode
	DropToken MintToken RevokeToken RevokeTokensOf SpendToken
	AuthorityKey RemoveKeys ReplaceUnsafeKeys ReportKeys RetireWireGuardKeys RotateKey SkipMembers
	FinishEpoch PinEpoch VouchForSource VouchForUnknown
	AllocateSynthetic MaintainSynthetic OpenSyntheticPart
	ChooseAddresses
	CutAudit ForgetFinishedChanges ForgetRemovedDevices ForgetResentWrites IsRepeated MarkAuditSent NoteWatching PutNext RecordAudit RecordReplacedStore
	RequireOldestFormat SaveAnswer SaveContacts`)

// directWrites lists who may write the configuration without change.Committer.Commit. A place is a file or a folder.
// "Writer" and "NewWriter" stand for handing the store's own Writer to a function.
var directWrites = []struct{ reason, places, methods string }{
	{"the one way itself", "node/internal/service/change", "NewWriter"},
	{
		"an eviction must work whatever else is wrong",
		"node/internal/service/trust/evictions.go node/internal/service/trust/epochs.go", "BeginEpoch",
	},
	{
		"gateways create, join, replace and leave the cluster by themselves",
		"node/internal/membership",
		"Admit CreateCluster ForgetDeparted Leave RemoveGateway RenamePreferred ReplaceGateway SetPresumedDead",
	},
	{
		"a gateway writes its own record",
		"node/admin.go node/listeners.go node/pool.go node/internal/membership node/internal/network/dns " +
			"node/internal/rules node/internal/vip",
		"EditGateway IntroduceVirtualAddress Reserve",
	},
	{
		"a directory disables people, and devices follow their owners",
		"node/internal/access", "CatchUpOwnedDevices ChangeOwner SetOwnedDevices",
	},
	{"a directory ends the logins of devices", "node/internal/access/directory_recheck.go", "Writer"},
	{"one-time codes and recovery codes belong to logins", "node/internal/access/totp.go", "ChangeAccount Writer"},
	{"gateways record that devices use their renewed files", "node/internal/monitor/devices/file.go", "ConfirmFiles"},
	{"gateways record what devices report", "node/reconcile.go node/internal/session/follow", "SetClients SetKeysInUse"},
	{
		"gateways remove ephemeral devices, and rename devices that have enrolled with one name",
		"node/internal/service/enrolment/keys.go", "DiscardDevice SettleName",
	},
	{
		"a whole backup is merged like the data of another gateway, and has no transaction",
		"node/datadir.go node/internal/service/backup/backup.go", "Restore",
	},
	{
		"an import at the start precedes the API",
		"node/internal/service/serverimport/installer.go", "Import",
	},
}

// An operation gets its cluster.Writer from change.Committer.Commit, which applies the rights, the expectations and the
// warnings. A write through the store itself would skip all of them.
func TestConfigurationIsWrittenInOneWay(t *testing.T) {
	writes := []string{"Writer", "NewWriter"}
	parsed := map[string]*ast.File{}
	for _, f := range sourceFiles(t) {
		isUser := slices.Contains(f.imports, "cluster") || strings.HasPrefix(f.pkg, "node/internal/") || f.pkg == "node"
		if strings.HasSuffix(f.path, "_test.go") || strings.HasSuffix(f.pkg, "test") || (!isUser && f.pkg != "cluster") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), f.path, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		if f.pkg == "cluster" {
			writes = append(writes, configurationWrites(file)...)
		} else {
			parsed[path.Join(f.pkg, path.Base(f.path))] = file
		}
	}
	used := map[string]bool{}
	for name, file := range parsed {
		for _, method := range storeSelectors(t, name, file) {
			if !slices.Contains(writes, method) {
				continue
			}
			reason := reasonForDirectWrite(name, method)
			if reason == "" {
				t.Errorf("%s uses the store's %s; want the Writer that change.Committer.Commit passes", name, method)
			}
			used[reason+method] = true
		}
	}
	for _, e := range directWrites {
		for method := range strings.FieldsSeq(e.methods) {
			if !used[e.reason+method] {
				t.Errorf("directWrites allows %s in %s, where nothing uses it", method, e.places)
			}
		}
	}
}

func reasonForDirectWrite(file, method string) string {
	hasFile := func(place string) bool { return file == place || strings.HasPrefix(file, place+"/") }
	for _, e := range directWrites {
		if slices.Contains(strings.Fields(e.methods), method) && slices.ContainsFunc(strings.Fields(e.places), hasFile) {
			return e.reason
		}
	}
	return ""
}

// configurationWrites returns the exported methods in a file of package cluster that take a context, and are not among
// otherWrites.
func configurationWrites(file *ast.File) (names []string) {
	for _, decl := range file.Decls {
		f, ok := decl.(*ast.FuncDecl)
		if !ok || f.Recv == nil || !f.Name.IsExported() || len(f.Type.Params.List) == 0 {
			continue
		}
		if lastName(f.Type.Params.List[0].Type) == "Context" && !slices.Contains(otherWrites, f.Name.Name) {
			names = append(names, f.Name.Name)
		}
	}
	return names
}

// storeSelectors returns the X of each store.X or Store.X in a file. It fails the test if the store gets another name.
func storeSelectors(t *testing.T, name string, file *ast.File) (selected []string) {
	isStore := func(e ast.Expr) bool { return strings.EqualFold(lastName(e), "store") }
	checkName := func(e ast.Expr) {
		if !isStore(e) {
			t.Errorf("%s calls the store %q; want store or Store, so that this test finds its writes", name, lastName(e))
		}
	}
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.SelectorExpr:
			if isStore(n.X) {
				selected = append(selected, n.Sel.Name)
			}
		case *ast.Field:
			if pointer, ok := n.Type.(*ast.StarExpr); ok && types.ExprString(pointer.X) == "cluster.Store" {
				for _, id := range n.Names {
					checkName(id)
				}
			}
		case *ast.AssignStmt:
			for i, value := range n.Rhs {
				if isStore(value) {
					checkName(n.Lhs[i])
				}
			}
		}
		return true
	})
	return selected
}

// lastName returns the last identifier of x or a.b.x, and "" for another expression.
func lastName(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.Ident:
		return e.Name
	case *ast.SelectorExpr:
		return e.Sel.Name
	}
	return ""
}
