//go:build lab && !race

package admin_test

import (
	"testing"
	"time"

	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
)

// inPlot returns a point in the first plot, at a fraction of its time axis.
func (p *person) inPlot(fraction float64) (x, y float64) {
	p.t.Helper()
	p.until(`!!document.querySelector(".zoom canvas")`)
	r := read[struct{ X, Y, Width float64 }](p, `document.querySelector(".zoom .layer").getBoundingClientRect().toJSON()`)
	return r.X + fraction*r.Width, r.Y + 20
}

// mouse sends a mouse event to a point in the first plot. See inPlot.
func (p *person) mouse(event input.DispatchMouseEventType, fraction float64) {
	p.t.Helper()
	x, y := p.inPlot(fraction)
	p.must(chromedp.Call(p.tab, input.DispatchMouseEvent, input.DispatchMouseEventParams{
		Type:       event,
		X:          x,
		Y:          y,
		Button:     input.MouseButtonLeft,
		ClickCount: 1,
	}))
}

// hear waits until the value that the first plot has for screen readers matches a regular expression.
func (p *person) hear(pattern string) {
	p.t.Helper()
	p.until(script(`new RegExp(%s).test(document.querySelector("[role=slider]").ariaValueText)`, pattern))
}

// TestBrowserPlotsAndMap has an administrator follow a failover in the plots and on the map.
func TestBrowserPlotsAndMap(t *testing.T) {
	s := newSite(t)
	dying := s.gateway("paris")
	join := []string{"--key", dying.Key(), "--join", dying.Addr.String(), "--standby"}
	own := s.gateway("berlin", join...)
	own.CLI("network", "add", "servers", "10.99.0.0/24", "--via", "berlin,paris")
	s.connect("till", dying.CLI("device", "add", "till")).Ping(inner, 100*time.Millisecond)
	p := s.user(own, "anna", "admin")
	p.hear("berlin 0, paris 1")
	p.until(`probe.bands().at(-1) == "paris"`)
	s.Observe(10 * time.Second) // for samples from before the failover

	p.click("Map and details", "Links as a table")
	p.inspect("1 link: 1 direct.", "The longest round trip is", "berlin and paris", "servers", "2 exits")
	dying.Kill()
	p.inspect("1 link: 1 down.", "1 of 2 exits", "No data")
	p.seeNo("round trip is")

	p.click("Overview")
	p.hear("berlin 1, paris no data")
	p.until(`probe.bands().join().endsWith("paris,berlin") && !!document.querySelector(".gap")`)
	p.until(`probe.names(".labels a").some(label => label.includes("paris"))`)
	p.inspect("Connected devices")

	// The keyboard leads back to the time before the failover.
	p.must(eval[chromedp.Void](p, `document.querySelector("[role=slider]").focus()`))
	s.Eventually(patience, "the left arrow key reaches paris's device", func() bool {
		p.press(kb.ArrowLeft)
		p.until("probe.painted()")
		return read[bool](p, `document.activeElement.ariaValueText.includes("berlin 0, paris 1")`)
	})
	p.see("berlin 0 paris 1")
	cursor := read[float64](p, `(c => c.offsetLeft / c.parentElement.offsetWidth)(document.querySelector(".cursor"))`)
	p.press(kb.End)
	p.hear("berlin 1, paris no data")

	// So does the mouse.
	p.mouse(input.DispatchMouseEventTypeMouseMoved, cursor-0.02)
	p.see("berlin 0 paris 1")

	// Dragging selects a period.
	p.goTo("history?since=2020-01-01T00:00:00Z&until=2020-01-01T10:00:00Z")
	p.inspect("No data")
	p.mouse(input.DispatchMouseEventTypeMouseMoved, 0.2)
	p.mouse(input.DispatchMouseEventTypeMousePressed, 0.2)
	p.mouse(input.DispatchMouseEventTypeMouseMoved, 0.7)
	p.mouse(input.DispatchMouseEventTypeMouseReleased, 0.7)
	p.until(`(q => Math.round((new Date(q.get("until")) - new Date(q.get("since"))) / 36e5))(new URLSearchParams(location.hash.split("?")[1])) == 5`)

	p.click("History")
	p.inspect("took over 1 device of paris")
	p.until(`probe.bands().includes("berlin")`)
}
