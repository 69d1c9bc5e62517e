package importer

import (
	"slices"
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

const (
	maxScript = 64 << 10 // bytes; the parser recurses
	computed  = "$(…)"   // placeholder for a value that is known only at run time
)

// parseShell parses a bash script. It returns nil if the script is invalid or too long.
func parseShell(script string) *syntax.File {
	if len(script) > maxScript {
		return nil
	}
	file, err := syntax.NewParser().Parse(strings.NewReader(script), "")
	if err != nil {
		return nil
	}
	return file
}

// shellCommands returns the words of each command in a script, including conditional commands. An output redirection is appended
// as ">" and the file name.
func shellCommands(script string) (commands [][]string) {
	file := parseShell(script)
	if file == nil {
		return [][]string{{computed}}
	}
	syntax.Walk(file, func(n syntax.Node) bool {
		stmt, ok := n.(*syntax.Stmt)
		if !ok {
			return true
		}
		words := commandWords(stmt)
		if len(words) > 0 {
			commands = append(commands, words)
		}
		return len(words) == 0
	})
	return commands
}

// commandWords returns the words of a simple command, or nil for any other statement.
func commandWords(stmt *syntax.Stmt) (words []string) {
	call, ok := stmt.Cmd.(*syntax.CallExpr)
	if !ok {
		return nil
	}
	for _, arg := range call.Args {
		words = append(words, literal(arg.Parts))
	}
	for _, r := range stmt.Redirs {
		if file := literal(r.Word.Parts); slices.Contains([]syntax.RedirOperator{syntax.RdrOut, syntax.AppOut, syntax.RdrAll}, r.Op) && file != "/dev/null" {
			words = append(words, ">", file)
		}
	}
	if len(words) > 1 && words[0] == "sudo" && !strings.Contains(words[1], "=") { // a variable assignment is not the program, and may be secret
		return words[1:]
	}
	return words
}

// literal returns a word without its quotes. <(cat FILE) is reduced to FILE.
func literal(parts []syntax.WordPart) string {
	var word strings.Builder
	for _, part := range parts {
		text := computed
		switch part := part.(type) {
		case *syntax.Lit:
			text = part.Value
		case *syntax.SglQuoted:
			text = part.Value
		case *syntax.DblQuoted:
			text = literal(part.Parts)
		case *syntax.ProcSubst:
			if len(part.Stmts) == 1 {
				if words := commandWords(part.Stmts[0]); len(words) == 2 && words[0] == "cat" {
					text = words[1]
				}
			}
		}
		word.WriteString(text)
	}
	return word.String()
}

// shellVariables returns the constants that a script assigns.
func shellVariables(script string) map[string]string {
	vars := map[string]string{}
	if file := parseShell(script); file != nil {
		syntax.Walk(file, func(n syntax.Node) bool {
			if a, ok := n.(*syntax.Assign); ok && a.Name != nil && a.Value != nil {
				if value := literal(a.Value.Parts); !strings.Contains(value, computed) {
					vars[a.Name.Value] = value
				}
			}
			return true
		})
	}
	return vars
}
