package conflicts

import (
	"fmt"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

// checkUnmerged reports each object whose changes this gateway cannot merge.
func (s *Service) checkUnmerged() []api.Check {
	objects, err := s.store.UnmergedObjects()
	if err != nil {
		return problem.Failed("merges", err)
	}

	var all []api.Check
	for _, o := range objects {
		wayOut := "remove or shorten it at this gateway"
		if o.Kind == model.KindSet {
			wayOut = fmt.Sprintf("run `gatemesh rule set remove %s --force` at this gateway", o.Name)
		}

		all = append(all, problem.ObjectUnmerged.About(o.Kind+" "+o.Name,
			fmt.Sprintf("%s %q grants nothing, because the changes that several gateways made to it are too large together", o.Noun, o.Name),
			wayOut+"; the other gateways' changes then arrive within a minute"))
	}
	return all
}
