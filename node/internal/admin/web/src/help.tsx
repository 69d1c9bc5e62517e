// The link from each view to its documentation, which the gateway serves.
import { Icon } from "./ui"

/** The documentation by the first one or two parts of a route. TestDocsLinks checks these links. */
const documents: Record<string, string> = {
  "": "how-to/troubleshooting.md#what-is-wrong-now",
  account: "how-to/users.md",
  alerts: "how-to/alerts.md",
  audit: "how-to/users.md#see-who-changed-what-audit-log",
  backups: "how-to/backups.md",
  devices: "how-to/devices.md#add-many-devices",
  dns: "how-to/dns.md",
  "enrol-keys": "how-to/enrolment.md",
  gateways: "how-to/gateways.md#add-a-gateway",
  fleet: "how-to/devices.md#see-the-fleet-by-tag",
  flows: "how-to/flow-log.md",
  history: "how-to/troubleshooting.md#what-happened-last-night",
  invitations: "how-to/users.md#let-people-add-their-own-devices",
  me: "how-to/users.md#let-people-add-their-own-devices",
  networks: "how-to/networks.md#add-a-network",
  people: "how-to/rules.md#people-in-rules",
  removed: "how-to/devices.md#restore-a-removed-device",
  rules: "how-to/rules.md",
  "rules/access": "how-to/rules.md#what-can-a-device-reach",
  settings: "reference/commands.md#cluster-set",
  "settings/conflicts": "how-to/troubleshooting.md#network-splits",
  "settings/health": "how-to/monitoring.md#health",
  "settings/keys": "how-to/keys.md",
  "settings/tokens": "how-to/web-page.md#call-the-api",
  sso: "how-to/directory.md",
  users: "how-to/users.md",
}

export function HelpLink({ route: [section, ref] }: { route: string[] }) {
  const key = [`${section}/${ref}`, section].find(key => Object.hasOwn(documents, key))
  return (
    <a class="help" href={"docs/" + (key === undefined ? "" : documents[key])} target="_blank">
      <Icon name="help" />
      Documentation
    </a>
  )
}
