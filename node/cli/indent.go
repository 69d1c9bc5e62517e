package cli

import "io"

// indenter indents the compact JSON that it gets by two spaces a level. It writes the same bytes as json.Indent, but piece
// by piece, and checks nothing.
type indenter struct {
	w     io.Writer
	buf   []byte
	depth int

	opened, quoted, escaped bool // the last byte began an object or an array; lay in a string; was a backslash there
}

func (d *indenter) Write(p []byte) (int, error) {
	b := d.buf[:0]
	for i := 0; i < len(p); i++ {
		if d.quoted {
			n := d.skipString(p[i:])
			b, i = append(b, p[i:i+n]...), i+n-1
			continue
		}
		c := p[i]
		closes := c == '}' || c == ']'
		if closes {
			d.depth--
		}
		if closes != d.opened { // an empty one stays on its line
			b = d.newLine(b)
		}
		b, d.opened = append(b, c), false
		switch c {
		case '{', '[':
			d.depth, d.opened = d.depth+1, true
		case '"':
			d.quoted = true
		case ',':
			b = d.newLine(b)
		case ':':
			b = append(b, ' ')
		}
	}
	d.buf = b
	if _, err := d.w.Write(b); err != nil {
		return 0, err
	}
	return len(p), nil
}

// skipString returns how many bytes belong to the string that has begun.
func (d *indenter) skipString(p []byte) int {
	escaped := d.escaped
	for i, c := range p {
		if c == '"' && !escaped {
			d.quoted, d.escaped = false, false
			return i + 1
		}
		escaped = c == '\\' && !escaped
	}
	d.escaped = escaped
	return len(p)
}

func (d *indenter) newLine(b []byte) []byte {
	b = append(b, '\n')
	for range d.depth {
		b = append(b, ' ', ' ')
	}
	return b
}
