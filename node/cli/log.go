package cli

import (
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/lmittmann/tint"
)

// newLog returns a logger in format text or json. On a terminal text is
// coloured unless NO_COLOR is set.
func newLog(w io.Writer, format string, debug bool) (*slog.Logger, error) {
	level := slog.LevelInfo
	if debug {
		level = slog.LevelDebug
	}
	switch format {
	case "json":
		return slog.New(slog.NewJSONHandler(w, &slog.HandlerOptions{Level: level})), nil
	case "text":
		if isTerminal(w) {
			return newTerminalLog(unescaped(w), level), nil
		}
		return slog.New(slog.NewTextHandler(w, &slog.HandlerOptions{Level: level})), nil
	}
	return nil, usagef("unknown log format %q; use text or json", format)
}

// newTerminalLog returns a coloured logger for w. It escapes values, because tint passes escape sequences in values through.
func newTerminalLog(w io.Writer, level slog.Level) *slog.Logger {
	escape := func(_ []string, a slog.Attr) slog.Attr {
		if text := fmt.Sprintf("%+v", a.Value.Any()); strings.ContainsFunc(text, controlsTerminal) {
			escaped, _ := escapeControls([]byte(text))
			a.Value = slog.StringValue(string(escaped))
		}
		return a
	}
	return slog.New(tint.NewTextHandler(w, &tint.Options{
		Level: level, TimeFormat: time.TimeOnly, NoColor: os.Getenv("NO_COLOR") != "", ReplaceAttr: escape,
	}))
}
