// The link from each view to its documentation, which the gateway serves.
import { Icon } from "./ui"

/** The documentation by the first one or two parts of a route. TestDocsLinks checks these links. */
const documents: Record<string, string> = {
  "": "troubleshooting.md#what-is-wrong-now",
  account: "people.md",
  alerts: "monitoring.md#get-alerts",
  audit: "monitoring.md#the-audit-log-who-changed-what",
  backups: "recovery.md#back-up-and-restore",
  devices: "devices.md#add-many-devices",
  dns: "dns.md",
  "enrol-keys": "client.md#let-devices-enrol-themselves",
  gateways: "gateways.md#add-a-gateway",
  fleet: "devices.md#see-the-fleet-by-tag",
  flows: "monitoring.md#the-flow-log-who-connected-to-a-server",
  history: "troubleshooting.md#what-happened-last-night",
  invitations: "people.md#let-people-add-their-own-devices",
  me: "people.md#let-people-add-their-own-devices",
  networks: "networks.md#add-a-network",
  people: "rules.md#people-in-rules",
  removed: "devices.md#restore-a-removed-device",
  rules: "rules.md",
  "rules/access": "rules.md#what-can-a-device-reach",
  settings: "reference/settings.md",
  "settings/conflicts": "troubleshooting.md#network-splits",
  "settings/health": "monitoring.md#health",
  "settings/keys": "recovery.md#rotate-keys",
  "settings/tokens": "web-and-api.md#call-the-api",
  sso: "people.md#single-sign-on-sso",
  users: "people.md",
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
