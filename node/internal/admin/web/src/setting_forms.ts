// How each cluster setting is labelled, grouped and entered. The gateway checks the values.

export type SettingInput =
  | { number: [min: number, max: number]; unit: string }
  | { choices: [value: string, label: string, hint?: string][] }
  | { ticks: [value: string, label: string][] } // any of them
  | { lines: string; commas?: true } // a list, with an example. commas: an entry may contain commas, so only spaces separate entries
  | { text: string } // with an example

export interface SettingForm {
  label: string
  help: string
  input: SettingInput
  empty?: string // what the empty value means
  warning?: string
}

const onOff: SettingInput = {
  choices: [
    ["on", "On"],
    ["off", "Off"],
  ],
}
const days: SettingInput = { number: [1, 3650], unit: "days" }
const mtu: SettingInput = { number: [1280, 1420], unit: "bytes" }

/** The settings by group and name, in the order in which they are shown. */
export const settingGroups: Record<string, Record<string, SettingForm>> = {
  Devices: {
    pool: {
      label: "Address pool",
      help: "New devices get their addresses from this prefix. Existing devices keep their addresses.",
      input: { text: "100.64.0.0/12" },
    },
    "device-allowed-ips": {
      label: "Routed through the tunnel",
      help: "The destinations in new configuration files. The word “cluster” stands for the pool and all networks.",
      input: { lines: "cluster\n192.0.2.0/24" },
      empty: "All traffic",
    },
    "device-dns": {
      label: "DNS of devices",
      help: "The resolvers and search domains in new configuration files.",
      input: { lines: "10.0.0.53\nexample.com" },
      empty: "None",
    },
    "device-mtu": { label: "MTU of devices", help: "Applies to devices without their own MTU.", input: mtu, empty: "Automatic" },
    "branch-summary": {
      label: "Range of all branches",
      help: "Prefixes that cover all branches, so that a new branch needs no new configuration files.",
      input: { lines: "10.20.0.0/14" },
      empty: "None",
    },
    "tag-roles": {
      label: "Who may assign a tag",
      help: "A tag that is not listed here needs an administrator if a rule uses it.",
      input: { lines: "kiosk=operator\nservers=admin" },
      empty: "No tags listed",
    },
  },
  "Speed limits": {
    "download-limits": {
      label: "Download limit by tag",
      help: "Bits per second towards each device with the tag. The lowest of a device's limits applies.",
      input: { lines: "guest=20M\ntill=2M" },
      empty: "None",
    },
    "upload-limits": {
      label: "Upload limit by tag",
      help: "Bits per second from each device with the tag. The lowest of a device's limits applies.",
      input: { lines: "guest=5M\ntill=500k" },
      empty: "None",
    },
  },
  "Distribution of devices": {
    policy: {
      label: "Balancing policy",
      help: "Chooses the gateway for a device that connects.",
      input: {
        choices: [
          ["least-loaded", "Least loaded"],
          ["round-robin", "Round robin"],
          ["weighted", "Weighted by capacity"],
        ],
      },
    },
    rebalance: {
      label: "Rebalance connected devices",
      help: "A gateway or site that joins or returns gradually gets its share of the connected devices.",
      input: onOff,
    },
    "steering-addresses": {
      label: "Steer stock devices to",
      help: "Other gateways serve a device through a proxy. A router with a full tunnel may reach only the addresses in its file.",
      input: {
        choices: [
          ["file", "The addresses in the device’s file"],
          ["any", "Any gateway’s address"],
        ],
      },
    },
    "policy-preferences": {
      label: "Preferred gateways",
      help: "The gateway or site that serves the devices with a tag, if possible. The first matching entry applies.",
      input: { lines: "warehouse=gw2\nparis=site:paris" },
      empty: "None",
    },
    "load-balancer": {
      label: "Load balancer",
      help: "What is in front of gateways that share a public address.",
      input: {
        choices: [
          ["", "Not specified"],
          ["health-checked", "A load balancer, or keepalived, that checks /readyz"],
          ["announced", "Routers, to which each host announces the address by BGP or OSPF"],
          ["unchecked", "A load balancer without a health check"],
          ["absent", "None: the name has a record for each gateway"],
        ],
      },
    },
    "return-routes": {
      label: "Routes back to the devices",
      help: "How routed networks find a gateway.",
      input: {
        choices: [
          ["static", "A static route to a gateway or a virtual address"],
          ["announced", "Each host announces them by BGP or OSPF"],
          ["vrrp", "A static route to an address of keepalived"],
        ],
      },
    },
    "client-balancers": {
      label: "Load balancers by tag",
      help: "The gatemesh client on a device with the tag tries this address first.",
      input: { lines: "warehouse=lb.example.com:51820" },
      empty: "None",
    },
    "client-kill-switch": {
      label: "Kill switch by tag",
      help: "The gatemesh client on a Linux device with one of these tags drops the tunnel's traffic while the tunnel is down.",
      input: { lines: "kiosk\ntill" },
      empty: "None",
    },
  },
  Gateways: {
    joins: { label: "New gateways may join", help: "While this is off, no key or join token admits a gateway.", input: onOff },
    "join-hosts": {
      label: "Join only from",
      help: "The addresses, prefixes and host names from which gateways may join.",
      input: { lines: "192.0.2.0/24\ngw4.example.com" },
      empty: "Anywhere",
    },
    "max-instances": {
      label: "Maximum serving gateways",
      help: "Limits how many gateways serve devices.",
      input: { number: [1, 10_000], unit: "gateways" },
      empty: "No limit",
    },
    "gateway-port": {
      label: "UDP port",
      help: "The port for devices on gateways without their own port, from their next start.",
      input: { number: [1, 65535], unit: "" },
      empty: "51820",
      warning: "Devices whose file has the old port cannot reach a gateway that has restarted.",
    },
    "gateway-mtu": {
      label: "MTU of gateways",
      help: "Applies from each gateway's next start.",
      input: mtu,
      empty: "1,420 bytes",
    },
    "gateway-nat": {
      label: "NAT in front of gateways",
      help: "The NAT between the gateways and the internet.",
      input: {
        choices: [
          ["", "Not specified"],
          ["one-to-one", "One-to-one NAT that keeps the port"],
          ["absent", "No NAT"],
        ],
      },
    },
  },
  Names: {
    dns: {
      label: "DNS inside the tunnel",
      help: "The gateways answer the DNS queries of devices.",
      input: onOff,
      warning: "While it is off, devices that use the gateways for DNS cannot resolve names.",
    },
    "dns-domain": {
      label: "Domain",
      help: "The domain of the names of devices and gateways.",
      input: { text: "vpn.example.com" },
    },
    "dns-resolvers": {
      label: "Upstream resolvers",
      help: "They answer for all other names, or for one domain.",
      input: { lines: "9.9.9.9\ncorp.example.com=10.0.0.53" },
      empty: "Those of each gateway's host",
    },
    "dns-public-name": {
      label: "One name for all gateways",
      help: "The endpoint in new configuration files, with an optional port.",
      input: { text: "vpn.example.com" },
      empty: "None",
    },
  },
  "People and logins": {
    "login-hours": {
      label: "Login duration",
      help: "After this time a person has to log in to the page again.",
      input: { number: [1, 720], unit: "hours" },
    },
    "require-login": {
      label: "Devices that need a login",
      help: "Tags and groups whose devices stay locked until their owner has logged in. It is easier to edit them under Access rules.",
      input: { lines: "tag:laptop=12h", commas: true },
      empty: "None",
      warning: "Devices that you add here are locked at once.",
    },
    "login-destinations": {
      label: "Reachable before a login",
      help: "What a locked device may reach besides this page, such as an OpenID provider. The rules must allow it, too.",
      input: { lines: "192.0.2.7:tcp/443\nnetwork:sso", commas: true },
      empty: "Nothing else",
    },
    "totp-roles": {
      label: "Roles that need one-time codes",
      help: "Applies to local users and to people of a directory.",
      input: {
        ticks: [
          ["admin", "Administrator"],
          ["operator", "Operator"],
          ["viewer", "Viewer"],
          ["user", "User"],
        ],
      },
      empty: "None",
      warning: "Users of these roles who have no codes yet, perhaps you, can do nothing until they have set them up.",
    },
    "own-devices": {
      label: "Own devices per person",
      help: "How many devices each person may add for themselves.",
      input: { number: [0, 100], unit: "devices" },
    },
    "owner-grace-hours": {
      label: "Grace period without the directory",
      help: "A person's devices are disabled if the directory does not confirm the person for this long.",
      input: { number: [1, 2160], unit: "hours" },
    },
    "admin-names": {
      label: "Host names of this page",
      help: "Additional names for which the cluster's certificate is valid.",
      input: { lines: "vpn.example.com" },
      empty: "None",
    },
  },
  "History and audit log": {
    "history-days": { label: "Keep the history for", help: "Applies to events and traffic.", input: days },
    "history-detail-days": {
      label: "Keep detailed traffic for",
      help: "Traffic is kept in 5-minute intervals for this long, and hourly afterwards.",
      input: days,
    },
    "history-mb": {
      label: "Maximum size of the history",
      help: "Applies to each gateway. The oldest days are deleted first.",
      input: { number: [10, 1_000_000], unit: "MB" },
    },
    "audit-level": {
      label: "The audit log records",
      help: "Applies to changes from now on.",
      input: {
        choices: [
          ["all", "All changes"],
          ["security", "Security changes only"],
          ["off", "Nothing"],
        ],
      },
    },
    "audit-days": {
      label: "Keep the audit log for",
      help: "Older records are deleted.",
      input: days,
      warning: "With fewer days, older records are deleted permanently.",
    },
  },
  "Flow log": {
    "flow-log": {
      label: "Record who connects to what",
      help: "Each gateway records the device, person, destination and times of each connection. That is personal data.",
      input: onOff,
    },
    "flow-log-days": {
      label: "Keep the flow log for",
      help: "Older records are deleted.",
      input: days,
      warning: "With fewer days, older records are deleted permanently.",
    },
    "flow-log-mb": {
      label: "Maximum size of the flow log",
      help: "Applies to each gateway. The oldest records are deleted first.",
      input: { number: [100, 100_000], unit: "MB" },
    },
    "flow-log-roles": {
      label: "Other roles that may read the flow log",
      help: "Administrators always may. The audit log records each search.",
      input: {
        ticks: [
          ["operator", "Operator"],
          ["viewer", "Viewer"],
        ],
      },
      empty: "None",
    },
    "flow-log-syslog": {
      label: "Send the flow log to",
      help: "The name of a syslog receiver. Add the receiver under Alerts.",
      input: { text: "siem" },
      empty: "Nobody",
    },
  },
}

export const settingForms: Record<string, SettingForm> = Object.assign({}, ...Object.values(settingGroups))
