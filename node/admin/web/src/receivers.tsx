// Where alerts go. A receiver's URL and secret are sent once, and no gateway shows them again.
import { useEffect, useState } from "preact/hooks"
import { asRefusal, call, may, type Refusal } from "./api"
import { Dialog, Done, Menu, show } from "./dialog"
import { confirm, Field, FormDialog, Lines, listOf, More, Select, Tick } from "./form"
import { names } from "./format"
import type { Read } from "./live"
import type { Check, Receiver } from "./types"
import { Card, Checks, Empty, Loaded, Said, State, Table, Trouble } from "./ui"

/** The kinds of api.ReceiverKinds. A kind with `key` has a default URL; a kind with `login` may have a user and a secret. */
const kinds: Record<string, { label: string; url: string; hint?: string; key?: string; login?: boolean }> = {
  email: {
    label: "E-mail",
    url: "smtp://mail.example.com:587",
    hint: "smtp:// uses STARTTLS, smtps:// TLS, and smtp+plain:// neither.",
    login: true,
  },
  slack: { label: "Slack, Mattermost or Rocket.Chat", url: "https://hooks.slack.com/services/…" },
  teams: { label: "Microsoft Teams", url: "https://…", hint: "The URL of a workflow that posts to a channel." },
  discord: { label: "Discord", url: "https://discord.com/api/webhooks/…" },
  ntfy: { label: "ntfy", url: "https://ntfy.sh/TOPIC", login: true },
  pagerduty: { label: "PagerDuty", url: "", key: "Integration key" },
  opsgenie: { label: "Opsgenie", url: "", key: "API key" },
  alertmanager: { label: "Alertmanager", url: "http://alertmanager.example.com:9093", login: true },
  syslog: { label: "Syslog", url: "tls://logs.example.com", hint: "udp://, tcp:// or tls://." },
  webhook: { label: "Webhook with JSON", url: "https://example.com/hook", login: true },
}

/** As api.AlertCategories. */
const categories = ["cluster", "tunnels", "replication", "cpu", "disk", "expiry", "clock", "logins"]

function AddReceiver() {
  const [kind, setKind] = useState("email"),
    k = kinds[kind],
    mail = kind == "email"
  const secret = { name: "secret", type: "password", autocomplete: "new-password" } as const
  return (
    <FormDialog
      title="Add a receiver"
      submit="Add and test"
      run={async ({ name, url, user, secret, ca, certificate, key, framing, from, to, severity, ...ticked }) => {
        const wanted = { severity, categories: categories.filter(c => c in ticked) }
        const tls = { ca, certificate, key }
        await call("addReceiver", { name, kind, url, user, secret, ...tls, framing, from, to: listOf(to ?? ""), ...wanted })
        show(<Test name={name} />)
      }}>
      <Field label="Receiver name" name="name" required maxLength={63} placeholder="on-call" />
      <Select label="Kind" name="kind" options={Object.entries(kinds).map(([v, k]) => [v, k.label])} onChange={setKind} />
      <div class="stack" key={kind}>
        {k.key && <Field label={k.key} required hint="It is not shown again." {...secret} />}
        <Field
          label="URL"
          name="url"
          required={!k.key}
          placeholder={k.url}
          hint={k.key ? "Default: the service's standard URL." : (k.hint ?? "Only its host is shown again.")}
        />
        {kind == "syslog" && (
          <Select
            label="Framing over TCP and TLS"
            name="framing"
            options={[
              ["", "Octet counting"],
              ["newline", "Newline, as for the network() source of syslog-ng"],
            ]}
          />
        )}
        {mail && <Field label="Sender" name="from" required placeholder="gatemesh@example.com" />}
        {mail && <Field label="Recipients" name="to" required hint="Addresses, separated by commas." />}
        {k.login && (
          <div class="pair">
            <Field label="User" name="user" hint="If the server requires a login." />
            <Field label={mail ? "Password" : "Password or token"} hint="It is not shown again." {...secret} />
          </div>
        )}
      </div>
      <More>
        <Select
          label="Severity"
          name="severity"
          options={[
            ["", "All alerts"],
            ["critical", "Only critical ones"],
          ]}
        />
        <fieldset class="pair">
          <legend>Only these categories</legend>
          {categories.map(c => (
            <Tick label={c} name={c} />
          ))}
        </fieldset>
        <Lines label="Certificate authority" name="ca" hint="In PEM. Default: the CAs that the gateways' hosts trust." />
        <Lines label="Client certificate" name="certificate" hint="In PEM, if the server requires one." />
        <Lines label="Key of the client certificate" name="key" hint="In PEM. It is not shown again." />
      </More>
    </FormDialog>
  )
}

function Test({ name }: { name: string }) {
  const [checks, setChecks] = useState<Check[]>(),
    [error, setError] = useState<Refusal>()
  useEffect(() => void call("testReceivers", { receiver: name }).then(setChecks, e => setError(asRefusal(e))), [])
  return (
    <Dialog title={"Test of " + name}>
      <Trouble error={error} />
      <div role="status">{checks ? <Checks checks={checks} /> : !error && "Sending a message from this gateway…"}</div>
      <Done />
    </Dialog>
  )
}

const removeReceiver = (r: Receiver) =>
  confirm(`Remove ${r.name}?`, <p>It gets no more notifications, not even when current alerts are resolved.</p>, {
    submit: "Remove receiver",
    danger: true,
    run: () => call("removeReceiver", r.name).then(() => `Removed ${r.name}.`),
  })

export const Receivers = ({ read }: { read: Read<Receiver[]> }) => (
  <Card
    title="Receivers"
    lead="Every gateway must reach the receivers, since any gateway may send an alert. To change a receiver, remove it and add it again."
    actions={may.administer() && <button onClick={() => show(<AddReceiver />)}>Add receiver</button>}>
    <Loaded read={read}>
      {all => (
        <Table
          rows={all}
          id={r => r.name}
          empty={
            <Empty icon="alerts" title="No alert receivers">
              <p>Alerts can go to e-mail, a chat, an on-call service, syslog, Alertmanager or a webhook.</p>
            </Empty>
          }
          columns={[
            {
              head: "Receiver",
              cell: r => (
                <>
                  {r.name}
                  <small>
                    {r.kind && `${r.kind} at ${r.server}`}
                    {!!r.to?.length && " to " + names(r.to)}
                  </small>
                </>
              ),
            },
            {
              head: "Gets",
              class: "md prose",
              cell: r =>
                (r.severity == "critical" ? "Critical alerts" : "All alerts") +
                (r.categories?.length ? " of " + names(r.categories) : ""),
            },
            {
              head: "State",
              class: "third prose",
              cell: r =>
                r.problem ? (
                  <>
                    <State tone="fail">Failing</State>
                    <small>
                      <Said text={r.problem} />
                    </small>
                  </>
                ) : (
                  <State tone="idle">No failure known</State>
                ),
            },
            may.administer() && {
              head: "Actions",
              class: "act",
              cell: r => (
                <Menu
                  label={"Actions for " + r.name}
                  items={[
                    ["Send a test", () => show(<Test name={r.name} />)],
                    ["Remove", () => removeReceiver(r), true],
                  ]}
                />
              ),
            },
          ]}
        />
      )}
    </Loaded>
  </Card>
)
