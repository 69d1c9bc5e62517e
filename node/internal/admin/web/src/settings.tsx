// The pages under Settings.
import type { FunctionComponent } from "preact"
import { may } from "./api"
import { ClusterSettings } from "./cluster_settings"
import { Conflicts } from "./conflicts"
import { Health } from "./health"
import { Keys } from "./keys"
import { overview } from "./live"
import { route } from "./route"
import { useTitle } from "./ui"
import { APITokens } from "./users"

const pages: [to: string, label: string, page: FunctionComponent, allowed: () => boolean][] = [
  ["cluster", "Cluster", ClusterSettings, may.view],
  ["tokens", "API tokens", APITokens, may.audit],
  ["keys", "Keys", Keys, may.view],
  ["conflicts", "Conflicts", Conflicts, may.view],
  ["health", "Health", Health, may.view],
]

export function Settings() {
  const allowed = pages.filter(p => p[3]()),
    conflicts = overview.value.data?.conflicts
  const [current, title, Page] = allowed.find(p => p[0] == route.value[1]) ?? allowed[0]
  useTitle(title + " · Settings")
  return (
    <>
      <header class="heading">
        <div>
          <h1>Settings</h1>
          <p>They apply to all gateways.</p>
        </div>
      </header>
      <nav class="tabs" aria-label="Settings">
        {allowed.map(([to, label]) => (
          <a href={"#/settings/" + to} aria-current={to == current ? "page" : undefined}>
            {label}
            {to == "conflicts" && conflicts ? <i class="warn">{conflicts}</i> : null}
          </a>
        ))}
      </nav>
      <div class="stack">
        <Page />
      </div>
    </>
  )
}
