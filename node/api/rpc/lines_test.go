package rpc

import (
	"io"
	"net/http"
	"reflect"
	"strings"
	"testing"

	"gatemesh/node/api"
)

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
			Name:         &text, Groups: map[string][]string{text: {text}}, Any: []any{text, nil},
			LDAP: &api.LDAP{URL: text, CA: lines}, Root: api.Authority{Certificate: lines}, Zip: []byte(lines),
		}
	}
	got := build("a\nb")
	if joinLines(&got); !reflect.DeepEqual(got, build("a b")) {
		t.Errorf("%+v", got)
	}
}

func TestAnswerJoinsLinesInEverySpelling(t *testing.T) {
	for _, body := range []string{`"a\nb"`, `"a\u000ab"`, `"a\u000Ab"`} {
		var got string
		err := answer(&http.Response{Body: io.NopCloser(strings.NewReader(body))}, &got)
		if err != nil || got != "a b" {
			t.Errorf("%s is decoded as %q, %v", body, got, err)
		}
	}
}
