package cli

import (
	"bytes"
	"encoding/json"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

func TestLongTableIsTheLibrarys(t *testing.T) {
	cell := rapid.SampledFrom([]string{"", "-", "laptop", "two words", "ends ", "Zoë's", "日本語", "👩‍💻", "cut…", "wide\u3000", "12"})
	rapid.Check(t, func(t *rapid.T) {
		header := []string{"name", "address", "x", "handshake", "note", "id"}[:rapid.IntRange(1, 6).Draw(t, "columns")]
		var cells []string
		for range rapid.IntRange(0, 4).Draw(t, "rows") {
			cells = append(append(cells, rapid.SliceOfN(cell, len(header)-1, len(header)-1).Draw(t, "row")...), "key=")
		}
		if len(cells) > 0 && rapid.IntRange(0, 9).Draw(t, "odd") == 9 {
			cells[0] = "two\nlines\tand a tab"
		}
		width := rapid.IntRange(0, 70).Draw(t, "terminal")
		got, want := tableBuffer{width: width}, tableBuffer{width: width}
		err := printTable(&want, rowsOf(header, len(header))[0], rowsOf(cells, len(header)))
		if err != nil || printLongTable(&got, header, cells) != nil || got.String() != want.String() {
			t.Fatalf("got\n%q\nwant\n%q", got.String(), want.String())
		}
	})
}

func FuzzIndenter(f *testing.F) {
	const text = `[{"a":[],"b":{},"c":[[1,-2.5e3],{"d":null}],"e\\":"{[\",:\\\\"},true,""]`
	for piece := range uint8(4) {
		f.Add([]byte(text), piece*piece*piece)
	}
	f.Fuzz(func(t *testing.T, text []byte, piece uint8) {
		var compact, got, want bytes.Buffer
		if json.Compact(&compact, text) != nil || json.Indent(&want, compact.Bytes(), "", "  ") != nil {
			return
		}
		d := indenter{w: &got}
		for b := range slices.Chunk(compact.Bytes(), 1+int(piece)) {
			_, _ = d.Write(b)
		}
		if got.String() != want.String() {
			t.Fatalf("got %s, want %s", &got, &want)
		}
	})
}
