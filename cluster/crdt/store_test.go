package crdt

import (
	"errors"
	"testing"
)

func TestNewerFormat(t *testing.T) {
	dir := t.TempDir()
	s, stop := start(t, Config{Dir: dir, Node: testNode(0)})
	check(t, s.flush(Overlay{string(MetaFormat): Number(Format + 1)}))
	stop()
	_, err := Open(Config{Dir: dir, Node: testNode(0), Log: quiet}, testSchema())
	var newer *FormatError
	if !errors.As(err, &newer) || newer.Found != Format+1 || newer.Known != Format || newer.Dir != dir {
		t.Fatal(err)
	}
}
