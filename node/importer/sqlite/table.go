package sqlite

import (
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Row is a row of a table.
type Row struct {
	ID      int64 // the rowid
	record  []byte
	columns map[string]column // by name in lower case
}

type column struct {
	index   int
	initial string // its value in rows that are older than the column
}

var schemaColumns = map[string]column{"type": {index: 0}, "name": {index: 1}, "rootpage": {index: 3}, "sql": {index: 4}}

// Get returns a value as text, a number in decimal. name is in lower case. The result is "" for NULL, for an unknown
// column, and for an INTEGER PRIMARY KEY, whose value is the ID.
func (r Row) Get(name string) string {
	c, ok := r.columns[name]
	if !ok {
		return ""
	}
	value := c.initial
	eachValue(r.record, func(index int, serialType uint64, data []byte) {
		if index == c.index {
			value = format(serialType, data)
		}
	})
	return value
}

func format(serialType uint64, data []byte) string {
	switch serialType {
	case 1, 2, 3, 4, 5, 6:
		n := int64(int8(data[0]))
		for _, c := range data[1:] {
			n = n<<8 | int64(c)
		}
		return strconv.FormatInt(n, 10)
	case 7:
		return strconv.FormatFloat(math.Float64frombits(be.Uint64(data)), 'g', -1, 64)
	case 8:
		return "0"
	case 9:
		return "1"
	}
	return string(data)
}

// Has reports whether there is a table or view of that name.
func (db *DB) Has(table string) bool { return db.find(table) >= 0 }

func (db *DB) find(table string) int {
	return slices.IndexFunc(db.schema, func(r Row) bool {
		return strings.EqualFold(r.Get("name"), table) && (r.Get("type") == "table" || r.Get("type") == "view")
	})
}

// Rows returns all rows of a table, ordered by ID. It fails if a required column is missing, and for views, virtual
// tables, and tables with generated columns or without rowids.
func (db *DB) Rows(table string, required ...string) ([]Row, error) {
	i := db.find(table)
	if i < 0 {
		return nil, fmt.Errorf("there is no table %s", table)
	}
	root, _ := strconv.ParseUint(db.schema[i].Get("rootpage"), 10, 32)
	columns := parseColumns(db.schema[i].Get("sql"))
	if root == 0 || columns == nil {
		return nil, fmt.Errorf("%s is not a plain table", table)
	}
	for _, name := range required {
		if _, ok := columns[name]; !ok {
			return nil, fmt.Errorf("table %s has no column %s", table, name)
		}
	}
	rows, err := db.scan(uint32(root), columns)
	if err != nil {
		return nil, fmt.Errorf("table %s: %w", table, err)
	}
	return rows, nil
}

// Limits in bytes. Every row repeats a default.
const (
	maxStatement = 16 << 10
	maxDefault   = 256
)

// parseColumns returns the columns of a CREATE TABLE statement, or nil if the table is not plain.
func parseColumns(statement string) map[string]column {
	if len(statement) > maxStatement {
		return nil
	}
	definitions, outside := splitDefinitions(statement)
	if keyword(outside, "without") >= 0 {
		return nil
	}
	columns := map[string]column{}
	for index, words := range definitions {
		if len(words) == 0 || keyword(words, "as") >= 0 {
			return nil
		}
		if keyword([]string{"constraint", "primary", "unique", "check", "foreign"}, words[0]) >= 0 {
			break
		}
		c := column{index: index}
		if i := keyword(words, "default"); i > 0 && i+1 < len(words) {
			c.initial = literal(words[i+1])
		}
		if len(c.initial) > maxDefault {
			return nil
		}
		columns[strings.ToLower(unquote(words[0]))] = c
	}
	return columns
}

// token finds comments, the four kinds of quotes, words and numbers, and single signs.
var token = regexp.MustCompile(`--.*|/\*(?s:.*?)(?:\*/|$)|(?:'[^']*')+|(?:"[^"]*")+|(?:\x60[^\x60]*\x60)+|\[[^\]]*\]?|-?[\w$.[:^ascii:]]+|\S`)

// splitDefinitions returns the tokens in the outer parentheses, split at commas, and those outside. Of inner
// parentheses it keeps only the first token of a default.
func splitDefinitions(statement string) (definitions [][]string, outside []string) {
	var words []string
	depth := 0
	for _, t := range token.FindAllString(statement, -1) {
		switch {
		case strings.HasPrefix(t, "--") || strings.HasPrefix(t, "/*"):
		case t == "(":
			depth++
		case t == ")":
			depth--
		case depth == 0:
			outside = append(outside, t)
		case depth == 1 && t == ",":
			definitions, words = append(definitions, words), nil
		case depth == 1 || len(words) > 0 && strings.EqualFold(words[len(words)-1], "default"):
			words = append(words, t)
		}
	}
	return append(definitions, words), outside
}

func keyword(words []string, word string) int {
	return slices.IndexFunc(words, func(w string) bool { return strings.EqualFold(w, word) })
}

func literal(word string) string {
	switch strings.ToLower(word) {
	case "null":
		return ""
	case "false":
		return "0"
	case "true":
		return "1"
	}
	return unquote(word)
}

func unquote(word string) string {
	if len(word) < 2 || !strings.Contains("'\"`[", word[:1]) {
		return word
	}
	quote := word[len(word)-1:]
	return strings.ReplaceAll(word[1:len(word)-1], quote+quote, quote)
}
