// The link from each view to its documentation, which the gateway serves.
import { Icon } from "./ui"

/** The documentation by the first one or two parts of a route. TestDocsLinks checks these links. */
const documents: Record<string, string> = {
  "": "admin.md#the-overview",
  account: "admin.md#people-and-roles",
  alerts: "monitoring.md#alerts",
  audit: "operations.md#who-changed-what",
  backups: "operations.md#backups",
  devices: "operations.md#many-devices-at-once",
  "enrol-keys": "enrolment.md",
  gateways: "operations.md#ways-to-join-a-cluster",
  flows: "flow-log.md",
  history: "admin.md#history-and-alerts",
  invitations: "admin.md#devices-of-ones-own",
  me: "admin.md#devices-of-ones-own",
  networks: "networks.md#networks-behind-gateways",
  people: "networks.md#people-in-rules",
  removed: "operations.md#a-device-was-removed-by-mistake",
  rules: "networks.md#rules",
  "rules/access": "networks.md#what-can-a-device-reach",
  settings: "admin.md#settings",
  "settings/conflicts": "operations.md#network-splits",
  "settings/directory": "admin.md#ldap-active-directory-and-openid-connect",
  "settings/health": "monitoring.md#health",
  "settings/keys": "operations.md#replacing-keys",
  "settings/tokens": "admin.md#the-api",
  users: "admin.md#people-and-roles",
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
