//go:build lab

package lab_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabTrunkCost sends TCP from a device to one at the same gateway and to one at another, in turns.
func TestLabTrunkCost(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	gws[0].CLI("rule", "default", "--devices", "allow")
	gws[2].CLI("drain")
	lab.Observe(time.Second) // the other gateways learn of the change
	at := map[*labtest.Gateway][]*labtest.Client{}
	for _, name := range []string{"d1", "d2", "d3"} {
		c := lab.Client(name, gws[0].AddDevice(name))
		c.Up()
		lab.Eventually(recoverLimit, name+" talks to its gateway", func() bool {
			for _, d := range gws[0].Devices() {
				i := slices.IndexFunc(gws, func(g *labtest.Gateway) bool { return g.Name == d.Gateway })
				if d.Name == name && i >= 0 && c.Endpoint() == gws[i].Public() {
					at[gws[i]] = append(at[gws[i]], c)
					return true
				}
			}
			return false
		})
	}
	here, there := gws[0], gws[1]
	if len(at[here]) < 2 {
		here, there = there, here
	}
	if len(at[there]) != 1 {
		t.Fatalf("the gateways serve %d and %d devices, want 2 and 1", len(at[here]), len(at[there]))
	}
	sender := at[here][0]
	receivers := [2]*labtest.Host{at[here][1].AsHost(), at[there][0].AsHost()}

	var rates, costs [2][]float64
	cpu := func() time.Duration { return here.Process.Usage().CPU + there.Process.Usage().CPU }
	for round := range size(1, 9) {
		for _, i := range []int{round % 2, 1 - round%2} {
			before := cpu()
			s, err := sender.Stream(receivers[i], size(time.Second, 4*time.Second))
			if err != nil {
				t.Fatal(err)
			}
			gigabytes := float64(s.Bytes) / 1e9
			rates[i] = append(rates[i], s.Bits/1e6)
			costs[i] = append(costs[i], (cpu()-before).Seconds()/gigabytes)
		}
	}
	var table labtest.Table
	table.Row("median [least–greatest]", "one gateway", "two gateways", "ratio")
	table.Row("Mb/s", medianAndRange(rates[0]), medianAndRange(rates[1]), medianAndRange(ratios(rates[1], rates[0])))
	table.Row("gateways' CPU s/GB", medianAndRange(costs[0]), medianAndRange(costs[1]), medianAndRange(ratios(costs[1], costs[0])))
	t.Log(&table)

	type listed struct {
		Name  string
		Trunk struct {
			Tx   uint64 `json:"tx_bytes"`
			Mesh uint64 `json:"mesh_bytes"`
		}
	}
	var list []listed
	here.JSON(&list, "gateway", "list")
	if !slices.ContainsFunc(list, func(g listed) bool { return g.Name == there.Name && g.Trunk.Tx > 2*g.Trunk.Mesh }) {
		t.Errorf("the stream did not take the direct trunk: %+v", list)
	}
}

func medianAndRange(values []float64) string {
	v := slices.Sorted(slices.Values(values))
	return fmt.Sprintf("%.2f [%.2f–%.2f]", v[len(v)/2], v[0], v[len(v)-1])
}

// ratios divides round by round.
func ratios(a, b []float64) (each []float64) {
	for i := range a {
		each = append(each, a[i]/b[i])
	}
	return each
}
