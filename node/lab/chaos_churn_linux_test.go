//go:build lab

package lab_test

import "time"

// churn waits until the visitor is served after a fault, and then changes the visitor in one of four ways, in turn. The next fault
// thus meets a young session, or what is left of an ended session.
func (o *office) churn() {
	changes := []struct {
		name string
		run  func()
	}{
		{name: "has been away", run: o.restartVisitor},
		{name: "has been disabled", run: o.disableVisitor},
		{name: "has been replaced", run: o.replaceVisitor},
		{name: "has roamed", run: func() { o.must(o.visitor.Roam()) }},
	}
	change := changes[o.churned%len(changes)]
	o.churned++
	o.waitVisitor("the fault has ended")
	change.run()
	o.t.Logf("%s   the visitor %s", clock(), change.name)
	o.waitVisitor("it " + change.name)
}

func (o *office) waitVisitor(after string) {
	now := time.Now()
	o.lab.Eventually(recoverLimit, "the visitor is served after "+after, func() bool { return o.visitor.ping.Answered(now) > 1 })
}

// restartVisitor starts the visitor again with a current file, because the gateway in its old file may have another address.
func (o *office) restartVisitor() {
	o.reloadVisitor(o.gws[0].CLI("device", "file", o.visitor.name, "--from", o.visitor.file))
}

func (o *office) reloadVisitor(file string) {
	o.visitor.ping.Stop()
	o.visitor.Down()
	o.lab.Observe(spreadAfter)
	o.load(o.visitor, o.visitor.Node, file)
}

// disableVisitor disables the visitor for a while. The visitor must get no answers then.
func (o *office) disableVisitor() {
	o.gws[0].CLI("device", "disable", o.visitor.name)
	o.lab.Observe(time.Second)
	from := time.Now()
	o.lab.Observe(time.Second)
	answers := o.visitor.ping.Answered(from)
	o.lab.Must(answers == 0, "the visitor gets no answer a second after it was disabled: %d", answers)
	o.gws[0].CLI("device", "enable", o.visitor.name)
	o.restartVisitor()
}

// replaceVisitor removes the visitor, and adds another device under its name.
func (o *office) replaceVisitor() {
	o.gws[0].CLI("device", "remove", o.visitor.name)
	o.reloadVisitor(o.gws[0].CLI("device", "add", o.visitor.name, "--tag", "staff"))
}
