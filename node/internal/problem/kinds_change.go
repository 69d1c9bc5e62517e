package problem

import "time"

// ChangeUnfinished is about a change that has stopped between two of its parts.
var ChangeUnfinished = declare(Kind{
	Code: "change-unfinished", Scope: Cluster, Critical: true, Category: "tunnels", AlertAfter: time.Minute,
	Summary: "an apply or another large change was left half done, so devices may lack access",
})
