package cluster

import (
	"slices"
	"strconv"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"
)

func TestServingAfterASplit(t *testing.T) {
	at := func(i, second, limit int) Instance {
		return Instance{testNode(i), wallStart.Add(time.Duration(second) * time.Second), limit}
	}
	first := []Instance{at(0, 0, 3), at(1, 1, 3)}
	left, right := at(2, 20, 3), at(3, 10, 3) // each side admitted the last one
	got := Serving(append(first, left, right), 3)
	wantEqual(t, "Serving after the split", got, []gateway.ID{testNode(0), testNode(1), testNode(3)})
	wantLen(t, "Serving with a raised limit", Serving(append(first, left, right), 4), 4)
	wantLen(t, "Serving with a lowered limit", Serving(append(first, right), 1), 3)
	wantLen(t, "Serving after an eviction", Serving([]Instance{at(1, 1, 3), left, right}, 3), 3)
	wantLen(t, "Serving without a limit", Serving(append(first, left), 0), 3)
}

func TestServingLaws(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		n := rapid.IntRange(0, 8).Draw(t, "members")
		members := make([]Instance, n)
		for i := range members {
			members[i] = Instance{
				testNode(rapid.IntRange(0, 9).Draw(t, "node")),
				wallStart.Add(time.Duration(rapid.IntRange(0, 4).Draw(t, "second")) * time.Second),
				rapid.IntRange(0, 5).Draw(t, "limit then"),
			}
		}
		limit := rapid.IntRange(0, 6).Draw(t, "limit")
		got := Serving(members, limit)
		if again := Serving(rapid.Permutation(members).Draw(t, "order"), limit); !slices.Equal(again, got) {
			t.Fatalf("Serving of a permutation = %v, want %v", again, got)
		}
		if twice := Serving(append(members, members...), limit); !slices.Equal(twice, got) {
			t.Fatalf("Serving with each member twice = %v, want %v", twice, got)
		}
		lower := rapid.IntRange(1, 6).Draw(t, "lower")
		if limit != 0 && lower > limit {
			return
		}
		// Members that served under the limit that their sponsor knew go on under a lower one.
		for _, m := range members {
			m.Limit = limit
			known := slices.Concat(members, nil)
			for i := range known {
				known[i].Limit = limit
			}
			if slices.Contains(Serving(known, limit), m.Node) && !slices.Contains(Serving(known, lower), m.Node) {
				t.Fatalf("%s serves under the limit %d, but not after lowering it to %d", m.Node, limit, lower)
			}
		}
		greatest := limit
		for _, m := range members {
			if m.Limit == 0 || greatest == 0 {
				return
			}
			greatest = max(greatest, m.Limit)
		}
		if greatest > 0 && len(got) > greatest {
			t.Fatalf("%d members serve, want at most the greatest limit, %d", len(got), greatest)
		}
	})
}

func TestMaxInstances(t *testing.T) {
	for _, n := range []int{1, 3, model.MaxInstances} {
		if got, err := ParseMaxInstances([]byte(strconv.Itoa(n))); got != n || err != nil {
			t.Errorf("ParseMaxInstances(%d) = %d, %v, want the same number", n, got, err)
		}
	}
	for _, text := range []string{"", "three", "+3", "03", "3 ", "99999999999999999999"} {
		if _, err := ParseMaxInstances([]byte(text)); err == nil {
			t.Errorf("ParseMaxInstances(%q) succeeded, want an error", text)
		}
	}
	for text, want := range map[string]string{
		"0":     "max-instances is 0, at least 1 is needed",
		"-1":    "max-instances is -1, at least 1 is needed",
		"10001": "max-instances is 10001, at most 10000 is allowed",
	} {
		_, err := ParseMaxInstances([]byte(text))
		wantErrorAs[*LimitError](t, "ParseMaxInstances of "+text, err)
		wantEqual(t, "the error", err.Error(), want)
	}
}
