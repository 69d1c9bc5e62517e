package importer

// Hook is a command that the server ran when it started or stopped, or a setting that changed its host.
type Hook struct {
	Where   string `json:"where"`   // FILE:LINE, or a file and its record
	Key     string `json:"key"`     // "PostUp", "Table", …
	Command string `json:"command"` // one command of the line, or the setting's value; without what may be secret
	Effect  Effect `json:"effect"`
	Here    string `json:"here"` // what does the same with gatemesh, or that nothing does
}

// Effect is what a [Hook] does.
type Effect string

// Effects of a [Hook].
const (
	Masquerades Effect = "masquerades" // gatemesh does so by itself
	Covered     Effect = "covered"     // gatemesh does it by itself, or does not need it
	Manual      Effect = "manual"      // it takes a flag, or must be done on the host
	Restricts   Effect = "restricts"   // without it clients reach more than before
	Unknown     Effect = "unknown"
)

// Urgent reports whether clients may reach more than before because the hook is not run.
func (h Hook) Urgent() bool { return h.Effect == Restricts || h.Effect == Unknown }

// hook lists the commands of a line such as PostUp, or one of the settings Table, FwMark, DNS and SaveConfig.
func (b *builder) hook(where, key, value string) {
	if value != "" {
		b.Hooks = append(b.Hooks, Hook{printable(where), key, harmless(value), Unknown, "gatemesh does not run it"})
	}
}
