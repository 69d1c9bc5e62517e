package cli

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/pelletier/go-toml/v2"
	"github.com/urfave/cli/v2"

	"gatemesh/internal/fault"
	"gatemesh/internal/textfile"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

var mergeFlag = &cli.BoolFlag{Name: "merge", Usage: "only add and change; keep everything that the file omits"}

var secretsDirFlag = &cli.StringFlag{
	Name: "secrets-dir", Usage: "`DIR` the only directory that file:PATH may read", DefaultText: "the file's directory",
}

func configCommand() *cli.Command {
	return &cli.Command{
		Name: "config", Usage: "keep the cluster's configuration in a TOML file",
		Subcommands: []*cli.Command{
			fixedFormat(derive(api.ExportConfig, cli.Command{
				Name:  "export",
				Usage: "print settings, networks, sets, rules, DNS records, users, receivers, enrol keys and devices as TOML",
				Flags: []cli.Flag{
					&cli.StringFlag{Name: "out", Usage: "`FILE` write to this file"},
					&cli.BoolFlag{Name: "secrets", Usage: "include the devices' preshared keys"},
					&cli.BoolFlag{
						Name:  "all-devices",
						Usage: "include the devices that have enrolled, or that people have added for themselves",
					},
				},
			}, readExportFlags, exportConfig)),
			{
				Name: "diff", Usage: "show how the cluster differs from a file", ArgsUsage: "FILE|-",
				Description: "Lines with +, - and ~ are what `config apply --remove` would change; " +
					"it leaves or refuses those with !.\n" +
					"With a viewer's API token, secrets are neither read nor compared.\n" +
					"The exit status is 0 without differences, 1 with differences, 2 after an error.",
				Flags: []cli.Flag{mergeFlag, secretsDirFlag, jsonFlag}, Action: configDiff,
			},
			{
				Name: "apply", Usage: "change the cluster to match a file", ArgsUsage: "FILE|-",
				Description: "Devices are matched by key, else by name, but without --merge a device needs its key.\n" +
					"Omitted sections and secrets stay as they are. " +
					"Only `enabled = true` enables a disabled device.\n" +
					"A device or user that was removed by hand is added disabled, and no file enables it.\n" +
					"A protection that was tightened by hand, or a rule that was removed by hand, stays so until an applied file agrees.\n" +
					"Devices that have enrolled, or that people have added for themselves, " +
					"stay unless the file says all-devices = true.\n" +
					"If a section omits objects or fields, --merge keeps them. " +
					"--remove removes the objects and returns\n" +
					"the fields to their defaults, but refuses an omission that would loosen a protection.\n" +
					"A secret may be written as file:PATH or env:GATEMESH_SECRET_NAME. This command reads the secret, not the gateway.",
				Flags: []cli.Flag{
					&cli.BoolFlag{Name: "dry-run", Usage: "show the changes without making them"},
					&cli.BoolFlag{Name: "fail-on-loss", Usage: "with --dry-run: fail if working devices would lose access"},
					&cli.StringFlag{Name: "message", Usage: "`TEXT` one line for the audit log, such as the ID of a commit"},
					mergeFlag, secretsDirFlag, yesFlag,
					&cli.BoolFlag{
						Name: "remove", Usage: "remove the objects and reset the fields that a section omits",
					},
					&cli.BoolFlag{
						Name:  "force",
						Usage: "apply even if it locks you out, leaves no administrator, or removes a network or set that is in use",
					},
					&cli.BoolFlag{
						Name:  "detailed-exitcode",
						Usage: "exit with 3 if anything has changed, or would with --dry-run, and with 0 if not",
					},
					jsonFlag,
				},
				Action: configApply,
			},
			schemaCommand(),
			fixedFormat(derive(api.ExportServer, cli.Command{
				Name: "wg-quick", Usage: "print the file of a plain WireGuard server that can replace the cluster",
				Description: "It serves the devices with their present files, and keeps to the access rules with nftables.\n" +
					"What does not carry over is listed. The file has the private key and all preshared keys. The cluster is not changed.",
				Flags: []cli.Flag{&cli.StringFlag{Name: "out", Usage: "`FILE` write to this file"}},
			}, nil, exportServer)),
		},
	}
}

// configFormat is the version of the file format.
const configFormat = 1

// configFile is the cluster's configuration in TOML. A nil section leaves that part of the cluster unchanged.
// Settings is a pointer, because the decoder leaves the map of an empty table nil.
type configFile struct {
	Format     int  `toml:"format" required:"true" help:"version of the file format"`
	AllDevices bool `toml:"all-devices,omitempty" help:"the section device also covers the devices that have enrolled, or that people have added for themselves, so --remove removes them"`

	Settings   *map[string]any      `toml:"settings" help:"settings of all gateways"`
	Networks   []api.ConfigNetwork  `toml:"network" help:"networks behind gateways"`
	Sets       []api.NewSet         `toml:"set" help:"named sets of addresses and prefixes, for rules"`
	Rules      *rulesTable          `toml:"rules,omitzero" help:"defaults, rules that allow traffic, and expectations that no change may break"`
	DNSRecords []api.NewDNSRecord   `toml:"dns-record" help:"names that the gateways resolve for devices"`
	Users      []api.ConfigUser     `toml:"user" help:"people who log in with a password"`
	Receivers  []api.ConfigReceiver `toml:"receiver" help:"receivers of alerts"`
	EnrolKeys  []fileEnrolKey       `toml:"enrol-key" help:"keys with which devices add themselves"`
	Devices    []fileDevice         `toml:"device" help:"WireGuard clients"`
}

// fileDevice is a device in the TOML file. Expires has type any so that it can also hold a TOML date. The
// owner is two keys, so that a file can name a person by owner = "anna".
type fileDevice struct {
	api.ConfigDevice
	Owner   *string `toml:"owner,omitempty" help:"name of the person who owns the device; '': nobody"`
	OwnerID string  `toml:"owner-id,omitempty" help:"ID of that person, written by an export; without it, the owner is found by name"`
	Expires any     `toml:"expires,omitempty" help:"when access ends: a date, a time in RFC 3339, or never"`
}

// fileEnrolKey is an enrol key in the TOML file. Expires is as in [fileDevice].
type fileEnrolKey struct {
	api.ConfigEnrolKey
	Expires any `toml:"expires,omitempty" help:"a date, or a time in RFC 3339; required for a new key"`
}

func readSecretsFlag(c *cli.Context, q *api.SecretsQuery) error {
	q.Secrets = c.Bool("secrets")
	return nil
}

func readExportFlags(c *cli.Context, q *api.ConfigQuery) error {
	q.Secrets = c.Bool("secrets")
	q.AllDevices = c.Bool("all-devices")
	return nil
}

func exportConfig(o *output, cfg api.Config) error {
	escapeReferences(&cfg)
	b, err := toml.Marshal(toFile(cfg))
	if err != nil {
		return fmt.Errorf("encode configuration: %w", err)
	}
	return o.export(func(w io.Writer) error {
		_, err := fmt.Fprintf(w, "#:schema ./%s\n%s", schemaFile, b)
		return err
	})
}

func exportServer(o *output, server api.PlainServer) error {
	for _, l := range server.Losses {
		o.notef("warning: %s: %s\n", l.Text, api.NameFew(l.Names))
	}
	o.notef("note: the server has %s; it has no failover and no name server, and forwards IPv6 only if its host does\n",
		count(server.Peers, "peer"))
	return o.export(func(w io.Writer) error {
		_, err := io.WriteString(w, server.Text)
		return err
	})
}

func toFile(cfg api.Config) configFile {
	settings := map[string]any{}
	f := configFile{
		Format: configFormat, Settings: &settings, Rules: toRulesTable(cfg.Rules), Users: cfg.Users,
		Networks: cfg.Networks, Receivers: cfg.Receivers, AllDevices: cfg.AllDevices,
		DNSRecords: cfg.DNSRecords, Sets: cfg.Sets,
	}
	for name, v := range cfg.Settings {
		settings[name] = v
		if n, err := strconv.Atoi(v); err == nil && strconv.Itoa(n) == v {
			settings[name] = n
		}
	}
	for _, k := range cfg.EnrolKeys {
		entry := fileEnrolKey{k, k.Expires}
		entry.ConfigEnrolKey.Expires = ""
		f.EnrolKeys = append(f.EnrolKeys, entry)
	}
	for _, d := range cfg.Devices {
		if d.PresharedKey != nil && *d.PresharedKey == "" {
			d.PresharedKey = nil
		}
		entry := fileDevice{ConfigDevice: d}
		entry.ConfigDevice.Expires = nil
		if d.Expires != nil {
			entry.Expires = *d.Expires
		}
		if d.Owner != nil {
			entry.Owner, entry.OwnerID = &d.Owner.Name, d.Owner.ID
			entry.ConfigDevice.Owner = nil
		}
		f.Devices = append(f.Devices, entry)
	}
	return f
}

// fromFile parses a configuration file. settings lists the valid setting names.
func fromFile(b []byte, where string, settings []string) (cfg api.Config, err error) {
	f := configFile{}
	schema := typeSchema(reflect.TypeOf(f))
	schema.Properties["settings"] = flatSchema(settings)
	if err := decodeTOML(b, where, &f, schema); err != nil {
		return cfg, err
	}
	if f.Format == 0 {
		return cfg, fault.Hintf(fmt.Sprintf("begin it with the line format = %d", configFormat),
			"%s has no format version", where)
	}
	if f.Format != configFormat {
		return cfg, fmt.Errorf("%s: unknown format %d, this version reads format = %d", where, f.Format, configFormat)
	}
	cfg = api.Config{
		Networks:   f.Networks,
		Sets:       f.Sets,
		DNSRecords: f.DNSRecords,
		Users:      f.Users,
		Receivers:  f.Receivers,
		AllDevices: f.AllDevices,
	}
	var values map[string]any
	if f.Settings != nil {
		cfg.Settings = map[string]string{}
		values = *f.Settings
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if !slices.Contains(settings, name) {
			return cfg, unknownKey(where, lineOf(b, name), name, settings)
		}
		switch v := values[name].(type) {
		case string, int64, bool:
			cfg.Settings[name] = fmt.Sprint(v)
		default:
			return cfg, fmt.Errorf("%s:%d: %s is neither text nor a number", where, lineOf(b, name), name)
		}
	}
	cfg.EnrolKeys = sectionFor[api.ConfigEnrolKey](f.EnrolKeys)
	cfg.Devices = sectionFor[api.ConfigDevice](f.Devices)
	for _, k := range f.EnrolKeys {
		at, ok := expiryInFile(k.Expires)
		if !ok || (at != nil && *at == "") {
			return cfg, fmt.Errorf("%s: enrol key %q: expires must be a date or a time", where, k.Name)
		} else if at != nil {
			k.ConfigEnrolKey.Expires = *at
		}
		cfg.EnrolKeys = append(cfg.EnrolKeys, k.ConfigEnrolKey)
	}
	for _, d := range f.Devices {
		var ok bool
		if d.ConfigDevice.Expires, ok = expiryInFile(d.Expires); !ok {
			return cfg, fmt.Errorf("%s: device %q: expires must be text in quotes", where, d.Name)
		}
		if d.OwnerID != "" && d.Owner == nil {
			return cfg, fmt.Errorf("%s: device %q: owner-id needs an owner", where, d.Name)
		}
		if d.Owner != nil {
			d.ConfigDevice.Owner = &api.Owner{ID: d.OwnerID, Name: *d.Owner}
		}
		cfg.Devices = append(cfg.Devices, d.ConfigDevice)
	}
	cfg.Rules, err = f.Rules.rules(where)
	return cfg, err
}

// sectionFor returns an empty list for the tables of a section, or nil if the file omits the section.
func sectionFor[To, From any](tables []From) []To {
	if tables == nil {
		return nil
	}
	return make([]To, 0, len(tables))
}

// expiryInFile returns the text of an "expires" key: nil if the key is omitted, and "" for never. ok is false for a
// wrong type.
func expiryInFile(value any) (text *string, ok bool) {
	switch at := value.(type) {
	case time.Time:
		return new(at.Format(time.RFC3339)), true
	case string, fmt.Stringer:
		return new(fixedExpiry(strings.Replace(fmt.Sprint(at), " ", "T", 1), time.Local)), true // TOML allows both
	}
	return nil, value == nil
}

// appliedFile is the gateway's response to a file.
type appliedFile struct {
	api.ConfigApplied
	impact []api.ImpactWarning
}

// applyFile sends the file named by the command's argument to the gateway to be applied.
func applyFile(c *cli.Context, dryRun bool) (out appliedFile, err error) {
	path, err := oneArg(c)
	if err != nil {
		return out, err
	}
	merge := c.Bool("merge")
	if merge && c.Bool("remove") {
		return out, usagef("--merge removes nothing; it cannot be used with --remove")
	}
	b, err := readTOML(c, path)
	if err != nil {
		return out, err
	}
	secretsDir := c.String("secrets-dir")
	if secretsDir == "" && path != "-" {
		secretsDir = filepath.Dir(path)
	}
	err = ask(c, func(s *rpc.Client) error {
		settings, err := api.ListSettings.Call(c.Context, s, "", nil)
		if err != nil {
			return err
		}
		var names []string
		for _, x := range settings {
			names = append(names, x.Name)
		}
		slices.Sort(names)
		cfg, err := fromFile(b, path, names)
		if err != nil {
			return err
		}
		printImpact := s.OnImpact
		s.OnImpact = func(warnings []api.ImpactWarning) {
			out.impact = warnings
			printImpact(warnings)
		}
		out.ConfigApplied, err = sendConfig(c, s, secretsDir, api.ConfigApply{
			Config: cfg, DryRun: dryRun, Remove: c.Bool("remove"), Merge: merge, Force: c.Bool("force"),
			Message: c.String("message"),
		})
		return placeInFile(err, b, path)
	})
	printWarnings(c, out.Warnings)
	return out, err
}

// sendConfig resolves the references in a request, and sends the request. A viewer's dry run reads no references.
func sendConfig(c *cli.Context, s *rpc.Client, secretsDir string, a api.ConfigApply) (api.ConfigApplied, error) {
	if a.DryRun && isRemote(c) {
		caller, err := api.ShowCaller.Call(c.Context, s, "", nil)
		if err != nil {
			return api.ConfigApplied{}, err
		}
		if caller.Role != api.RoleAdmin {
			printWarnings(c, []string{"secrets are not compared, because the API token has the role " + caller.Role})
			check := api.ConfigCheck{Config: a.Config, Remove: a.Remove, Merge: a.Merge}
			return api.CheckConfig.Call(c.Context, s, "", check)
		}
	}
	if err := resolveReferences(&a.Config, secretsDir); err != nil {
		return api.ConfigApplied{}, err
	}
	return api.ApplyConfig.Call(c.Context, s, "", a)
}

func printWarnings(c *cli.Context, warnings []string) {
	for _, warning := range warnings {
		fmt.Fprintf(c.App.ErrWriter, "warning: %s\n", warning)
	}
}

func configDiff(c *cli.Context) error {
	out, err := applyFile(c, true)
	out.Changes = append(out.Changes, out.Unresolved...)
	if err == nil {
		err = printChanges(c, out.Changes)
	}
	switch {
	case err != nil:
		return &statusError{err, exitUsage}
	case len(out.Changes) > 0:
		return &statusError{errDiffers, exitError}
	}
	return nil
}

var errDiffers = errors.New("the cluster differs from the file")

func configApply(c *cli.Context) error {
	dryRun := c.Bool("dry-run")
	if c.Bool("fail-on-loss") && !dryRun {
		return usagef("--fail-on-loss needs --dry-run, because nothing may hold up a revocation")
	}
	out, err := applyFile(c, dryRun)
	for _, u := range out.Unresolved {
		printWarnings(c, []string{u.Object + ": " + strings.Join(u.Fields, ", ")})
	}
	if err != nil {
		return err
	}
	listed := out.Changes
	if dryRun && c.Bool("json") {
		listed = slices.Concat(listed, impactEntries(out.impact))
	}
	if listed == nil {
		listed = []api.ConfigChange{}
	}
	if err := printChanges(c, listed); err != nil {
		return err
	}
	losesAccess := slices.ContainsFunc(out.impact, func(w api.ImpactWarning) bool { return !w.KeepsAccess })
	if losesAccess && c.Bool("fail-on-loss") {
		return fault.Errorf(fault.NeedsConfirmation, "if that is intended, apply the file", "working devices would lose access")
	}
	if len(out.Changes) > 0 && c.Bool("detailed-exitcode") {
		return &statusError{errDiffers, exitChanged}
	}
	return nil
}

// impactEntries returns the impact in the form of changes, so that the JSON of a dry run remains one array.
func impactEntries(impact []api.ImpactWarning) (all []api.ConfigChange) {
	for _, w := range impact {
		what := "loss"
		if w.KeepsAccess {
			what = "warning"
		}
		all = append(all, api.ConfigChange{What: what, Object: w.Text, Fields: []string{w.Hint}})
	}
	return all
}

func printChanges(c *cli.Context, changes []api.ConfigChange) error {
	if c.Bool("json") {
		return printJSON(c.App.Writer, changes)
	}
	signs := map[string]string{api.Added: "+", api.Removed: "-", api.Changed: "~", api.Unresolved: "!"}
	var b strings.Builder
	for _, ch := range changes {
		fmt.Fprintf(&b, "%s %s", signs[ch.What], ch.Object)
		if len(ch.Fields) > 0 {
			fmt.Fprintf(&b, "  %s", strings.Join(ch.Fields, ", "))
		}
		b.WriteByte('\n')
	}
	_, err := io.WriteString(c.App.Writer, b.String())
	return err
}

// rulesTable is [api.ConfigRules] in TOML.
type rulesTable struct {
	Devices  string      `toml:"devices,omitempty" help:"default for traffic to devices"`
	Networks string      `toml:"networks,omitempty" help:"default for traffic to networks"`
	Allow    []ruleTable `toml:"allow,omitempty"`
	Expect   []ruleTable `toml:"expect,omitempty"`
}

type ruleTable struct {
	From    any     `toml:"from" help:"a source, or a list of sources"`
	To      any     `toml:"to" help:"a destination with its ports, or a list of them"`
	Verdict string  `toml:"verdict,omitempty"` // only for an expectation
	Note    *string `toml:"note,omitempty"`

	Disabled *bool `toml:"disabled,omitempty"` // only for a rule; nil: unchanged
	Expires  any   `toml:"expires,omitempty" help:"when the rule stops allowing: a date, or a time in RFC 3339"`
}

func toRulesTable(rules *api.ConfigRules) *rulesTable {
	if rules == nil {
		return nil
	}
	t := &rulesTable{Devices: rules.Defaults.Devices, Networks: rules.Defaults.Networks}
	for _, r := range rules.Rules {
		row := ruleTable{From: r.From, To: r.To, Verdict: r.Expect, Note: r.Note, Disabled: r.Disabled}
		if r.Expires != "" {
			row.Expires = r.Expires
		}
		if r.Expect == "" {
			t.Allow = append(t.Allow, row)
		} else {
			t.Expect = append(t.Expect, row)
		}
	}
	return t
}

// rules converts t to API form. It rejects an expectation that has no verdict, because the API would treat it as an
// allow rule.
func (t *rulesTable) rules(where string) (*api.ConfigRules, error) {
	if t == nil {
		return nil, nil // the file says nothing about rules
	}
	out := &api.ConfigRules{Defaults: api.RuleDefaults{Devices: t.Devices, Networks: t.Networks}}
	var pairs []api.NewRule // of all entries, so that their limit holds for the whole file
	for i, r := range slices.Concat(t.Allow, t.Expect) {
		list := api.RuleList{From: endsInFile(r.From), To: endsInFile(r.To)}
		if list.From == nil || list.To == nil {
			return nil, fault.Hintf(`write them like from = "tag:shop" or to = ["10.0.0.5:tcp/443", "set:dns"]`,
				"%s: from %.80s to %.80s: each must be text, or a list of texts that is not empty", where, fmt.Sprint(r.From), fmt.Sprint(r.To))
		}
		if (r.Verdict == "") != (i < len(t.Allow)) {
			return nil, fault.Hintf(`each [[rules.expect]] needs verdict = "allow" or "deny"; [[rules.allow]] must not have a verdict`,
				"%s: from %.80q to %.80q: wrong verdict", where, list.From[0], list.To[0])
		}
		rule := api.ConfigRule{Expect: r.Verdict, Note: r.Note, Disabled: r.Disabled}
		expires, ok := expiryInFile(r.Expires)
		if !ok || r.Expires == "" { // an empty variable in a template must not mean never
			return nil, fmt.Errorf("%s: from %.80q to %.80q: expires must be a date or a time", where, list.From[0], list.To[0])
		}
		if expires != nil {
			rule.Expires = *expires
		}
		var err error
		if pairs, err = list.AppendRules(pairs); err != nil {
			return nil, fault.About(where, err)
		}
		for _, pair := range pairs[len(out.Rules):] {
			rule.From, rule.To = pair.From, pair.To
			out.Rules = append(out.Rules, rule)
		}
	}
	return out, nil
}

// endsInFile returns the texts of the key "from" or "to", or nil unless it is a text or a list of some texts.
func endsInFile(value any) (texts []string) {
	items, isList := value.([]any)
	if !isList {
		items = []any{value}
	}
	for _, item := range items {
		text, ok := item.(string)
		if !ok {
			return nil
		}
		texts = append(texts, text)
	}
	return texts
}

// maxTOML bounds a configuration file, in bytes.
const maxTOML = 128 << 20

// readTOML returns the text of a file; "-" is stdin.
func readTOML(c *cli.Context, path string) ([]byte, error) {
	in, _, err := openInput(c, path)
	if err != nil {
		return nil, fmt.Errorf("read configuration: %w", err)
	}
	defer in.Close()
	b, err := io.ReadAll(io.LimitReader(in, maxTOML+1))
	if err == nil && len(b) > maxTOML {
		err = fmt.Errorf("larger than %d bytes", maxTOML)
	}
	if err == nil {
		b, err = textfile.Decode(b)
	}
	if err != nil {
		return nil, fmt.Errorf("read configuration: %s: %w", path, err)
	}
	return b, nil
}
