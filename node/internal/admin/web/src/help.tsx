// The link from each view to its documentation, which the gateway serves.
import { Icon } from "./ui"

/** The documentation by the first one or two parts of a route. TestDocsLinks checks these links. */
const documents: Record<string, string> = {
  "": "troubleshooting.md#what-is-wrong-now",
  account: "users.md",
  alerts: "alerts.md",
  audit: "users.md#see-who-changed-what",
  backups: "backups.md",
  devices: "devices.md#add-many-devices",
  "enrol-keys": "enrolment.md",
  gateways: "gateways.md#add-a-gateway",
  flows: "flow-log.md",
  history: "troubleshooting.md#what-happened-last-night",
  invitations: "users.md#let-people-add-their-own-devices",
  me: "users.md#let-people-add-their-own-devices",
  networks: "networks.md#add-a-network",
  people: "rules.md#people-in-rules",
  removed: "devices.md#restore-a-removed-device",
  rules: "rules.md",
  "rules/access": "reachability.md#what-can-a-device-reach",
  settings: "commands.md#cluster-set",
  "settings/conflicts": "troubleshooting.md#network-splits",
  "settings/directory": "directory.md",
  "settings/health": "monitoring.md#health",
  "settings/keys": "keys.md",
  "settings/tokens": "web-page.md#call-the-api",
  users: "users.md",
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
