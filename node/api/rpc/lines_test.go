package rpc

import (
	"io"
	"net/http"
	"reflect"
	"strings"
	"testing"

	"gatemesh/node/api"
)

// Every string of a response loses its line breaks, however deep the string is. Files and certificates keep theirs.
func TestJoinLines(t *testing.T) {
	type embedded struct{ Inner string }
	type all struct {
		embedded
		api.FileContents
		Name   *string
		Groups map[string][]string
		Any    any
		LDAP   *api.LDAP
		Root   api.Authority
		Zip    []byte
	}
	build := func(text string) all {
		const lines = "a\nb"
		return all{
			embedded:     embedded{text},
			FileContents: api.FileContents{Endpoint: text, DNS: []string{text}, Text: lines},
			Name:         &text,
			Groups:       map[string][]string{text: {text}},
			Any:          []any{text, nil},
			LDAP:         &api.LDAP{URL: text, CA: lines},
			Root:         api.Authority{Certificate: lines},
			Zip:          []byte(lines),
		}
	}
	got := build("a\nb")
	joinLines(&got)
	if want := build("a b"); !reflect.DeepEqual(got, want) {
		t.Errorf("joinLines gives %+v, want %+v", got, want)
	}
}

func TestAnswerJoinsLinesInEverySpelling(t *testing.T) {
	for _, body := range []string{`"a\nb"`, `"a\u000ab"`, `"a\u000Ab"`} {
		var got string
		err := answer(&http.Response{Body: io.NopCloser(strings.NewReader(body))}, &got)
		if err != nil || got != "a b" {
			t.Errorf("answer(%s) = %q, %v; want %q", body, got, err, "a b")
		}
	}
}
