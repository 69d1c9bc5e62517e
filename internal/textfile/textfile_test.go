package textfile

import (
	"strings"
	"testing"
)

func TestDecode(t *testing.T) {
	for content, want := range map[string]string{
		"":                                   "",
		"a\rb\r":                             "a\nb\n",
		"a\rb\n":                             "a\rb\n",
		"\ufeff":                             "",
		"\xff\xfe":                           "",
		"ä\r\n":                              "ä\r\n",
		"\ufeffä\r\n":                        "ä\r\n",
		"\xff\xfe\xe4\x00\r\x00\n\x00":       "ä\r\n",
		"\xfe\xff\x00\xe4\x00\r\x00\n":       "ä\r\n",
		"\xff\xfe\x3d\xd8\x00\xde":           "😀",
		"a\u00a0\ufffd\ufeff are characters": "a\u00a0\ufffd\ufeff are characters",
	} {
		if got, err := Decode([]byte(content)); string(got) != want || err != nil {
			t.Errorf("Decode(%q) = %q, %v; want %q", content, got, err, want)
		}
	}
}

func TestDecodeRefuses(t *testing.T) {
	const zero, unknown = " has a zero byte", " has a character in an unknown encoding"
	for name, c := range map[string]struct{ content, want string }{
		"Windows-1252":              {"a\nM\xfcller", "line 2" + unknown},
		"Windows-1252 after a mark": {"\ufeffM\xfcller", "line 1" + unknown},
		"truncated UTF-16":          {"\xff\xfea\x00\n\x00b", "line 2" + unknown},
		"half a surrogate pair":     {"\xff\xfe\x3d\xd8a\x00", "line 1" + unknown},
		"UTF-16 without a mark":     {"a\x00b\x00", "line 1" + zero},
		"UTF-32":                    {"\xff\xfe\x00\x00a\x00\x00\x00", "line 1" + zero},
		"a workbook":                {"PK\x03\x04\x14\x00", "line 1" + zero},
	} {
		got, err := Decode([]byte(c.content))
		if err == nil || !strings.HasPrefix(err.Error(), c.want) || !strings.HasSuffix(err.Error(), "UTF-8") {
			t.Errorf("%s: Decode(%q) returns the error %v, want %q and how to save the file", name, c.content, err, c.want)
		}
		if string(got) != c.content {
			t.Errorf("%s: Decode(%q) = %q, want the content unchanged", name, c.content, got)
		}
	}
}
