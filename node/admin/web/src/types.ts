// Code generated from node/api by `go generate ./node/admin`. DO NOT EDIT.

export interface APIToken {
  id: string
  name: string
  role: string
  state: string
  created_by: string
  created: string
  expires: string
}

export interface AddedGateway {
  name: string
  id: string
  saved: string
  joined: boolean
}

export interface AdminPort {
  url: string
  proxied: boolean
  issuer: string
  fingerprint: string
  authority: string
  expires: string
}

export interface AdoptionCode {
  code: string
  mesh: string
  fingerprint: string
}

export interface Alarm {
  name: string
  result: string
  text: string
  hint: string
  gateway: string
}

export interface Alert {
  kind: string
  gateway: string
  id: string
  text: string
  since: string
  resolved: string | null
}

export interface AlertRule {
  name: string
  category: string
  meaning: string
  enabled: boolean
  severity: string
  wait_seconds: number
  settle_seconds: number
  threshold: number
  unit: string
  changed: boolean
}

export interface Archive {
  made: string
  gateways: Array<ArchivedGateway> | null
  privacy: Array<string> | null
  zip?: string
}

export interface ArchivedFile {
  name: string
  size: number
  problem?: string
}

export interface ArchivedGateway {
  name: string
  problem?: string
  files: Array<ArchivedFile> | null
}

export interface AuditChange {
  field: string
  before: string
  after: string
}

export interface AuditFault {
  gateway: string
  origin: string
  run: string
  seq: number
  reason: string
}

export interface AuditRecord {
  time: string
  gateway: string
  origin: string
  run: string
  seq: number
  level: string
  actor: string
  source: string
  action: string
  object: string
  changes?: Array<AuditChange> | null
  previous: string
  hash: string
}

export interface AuditReport {
  records: number
  faults: Array<AuditFault> | null
}

export interface Authority {
  certificate: string
  fingerprint: string
  names: Array<string> | null
  expires: string
}

export interface BackupGateway {
  name: string
  public_key: string
  endpoint: string
}

export interface BatchDevice {
  where: string
  name: string
  public_key: string
  addresses?: Array<string> | null
  preshared_key?: string
}

export interface Caller {
  id: string
  name: string
  role: string
  method: string
  login: string
  expires: string
  totp: boolean
  totp_missing: boolean
  recovery_codes: number
}

export interface Candidate {
  fingerprint: string
  name: string
  version: string
  cluster: string
  devices: number
  gateways: number
  connected: number
}

export interface Change {
  topics: Array<string> | null
}

export interface Check {
  name: string
  result: string
  text: string
  hint: string
}

export interface ClusterAlert {
  id: string
  rule: string
  category: string
  severity: string
  gateway: string
  gateway_id: string
  text: string
  hint: string
  since: string
  solved: string | null
  details?: Array<string> | null
  cause?: string
  silenced_by?: string
  sent_to?: Array<string> | null
}

export interface ClusterKey {
  key: string
}

export interface Conflict {
  id: string
  reason: string
  kind: string
  object: string
  name: string
  field: string
  stands: Side
  other: Side
  ids?: Array<string> | null
}

export interface Device {
  name: string
  id: string
  addresses: Array<string> | null
  networks?: Array<string> | null
  unrouted?: Array<string> | null
  gateway: string
  endpoint: string
  last_handshake: string | null
  since: string | null
  rx_bytes: number
  tx_bytes: number
  enabled: boolean
  problems: Array<string> | null
  conflicts?: Array<string> | null
  silent?: boolean
  tags?: Array<string> | null
  owner: string
  note: string
  expires: string | null
  expired: boolean
  call_at: string
  keepalive: number
  file: DeviceFile | null
  reach: Reach | null
  client?: DeviceClient | null
  enrolment?: DeviceEnrolment | null
  preference?: Preference | null
}

export interface DeviceBatch {
  devices: Array<BatchDevice> | null
  details?: Record<string, string> | null
  file?: FileOptions
  texts?: boolean
  no_preshared_keys?: boolean
  gateways?: string
}

export interface DeviceClient {
  version: string
  os: string
  hostname: string
}

export interface DeviceEnrolment {
  key: string
  ephemeral: boolean
  pending: boolean
}

export interface DeviceFile {
  endpoint: string
  backup_gateways: Array<string> | null
  no_backup_gateways: boolean
}

export interface DevicePlan {
  batch: DeviceBatch
  common: Enrolment
  backup_gateways: Array<Array<BackupGateway> | null> | null
  texts?: Array<string> | null
}

export interface Directory {
  ldap: LDAP | null
  oidc: OIDC | null
}

export interface Disk {
  read_only: boolean
  free: number
  needed: number
}

export interface Drained {
  moved: number
  left: number
  left_behind?: Array<LeftBehind> | null
}

export interface DuplicateCluster {
  cluster: string
  created: string
  gateway: string
  older: boolean
}

export interface EnrolKey {
  id: string
  name: string
  state: string
  uses: number
  spent: number
  tags?: Array<string> | null
  approve: boolean
  ephemeral: boolean
  created_by: string
  created: string
  expires: string
}

export interface Enrolment {
  device: Device
  public_key: string
  preshared_key: string
  endpoint: string
  allowed_ips: Array<string> | null
  dns: Array<string> | null
  inside_dns: boolean
  keepalive: number
  mtu: number
  ipv4_only: boolean
  backup_gateways: Array<BackupGateway> | null
  follows_networks?: boolean
  text?: string
}

export interface Eviction {
  name: string
  id: string
  at: string
  by: string
  tokens: number
  written: Array<Written> | null
  since: string | null
  suspended: Array<JoinedGateway> | null
  members: Array<JoinedGateway> | null
  api_tokens: Array<string> | null
  invitations: Array<string> | null
  refresh_tokens: Array<string> | null
  exposed: Array<Exposure> | null
  passwords: Array<string> | null
  files: Array<string> | null
}

export interface Exit {
  gateway: string
  id: string
  health: string
  rank: number
  problem?: string
}

export interface Exposure {
  what: string
  remedy: string
  done: boolean
}

export interface Failure {
  gateway: string
  down: boolean
  outcome: string
  successor: string
  reason: string
  hint: string
}

export interface FileOptions {
  endpoint?: string | null
  allowed_ips?: Array<string> | null
  dns?: string | null
  mtu?: number | null
  ipv4_only?: boolean | null
  no_backup_gateways?: boolean | null
  allow_cluster?: boolean
}

export interface FlowVerdict {
  from: string
  to: string
  allowed: boolean
  why: string
  rule: string
  alike: number
}

export interface Gateway {
  name: string
  id: string
  state: string
  serving: boolean
  draining: boolean
  read_only: boolean
  sessions: number
  capacity: number
  public: string
  mesh: string
  admin: string
  dataplane: string
  version: string
  os: string
  arch: string
  hostname: string
  started: string
  role: string
  site: string
  probe: string
  probe_state: string
  no_nat: Array<string> | null
  addresses: Array<string> | null
  holds: Array<string> | null
  admitted_by: string
  admitted: string | null
  since: string | null
  round_trip_ms: number | null
  clock_offset_ms: number | null
  protocol: number
  relay: string
  format: number
  trunk: Trunk
}

export interface History {
  device?: string
  gateway?: string
  since: string
  until: string
  events: Array<HistoryEvent> | null
  stays: Array<Stay> | null
  omitted: number
  step: number
  traffic: Array<TrafficStep> | null
  rx: number
  tx: number
  warning?: string
}

export interface HistoryEvent {
  time: string
  kind: string
  trouble: boolean
  gateway?: string
  text: string
  by: Array<string> | null
  devices?: number
  gap_ms?: number | null
}

export interface Invitation {
  id: string
  device: string
  created_by: string
  created: string
  expires: string
}

export interface JoinedGateway {
  name: string
  id: string
  joined: string
  sponsor: string
}

export interface Joining {
  accepted: boolean
  fingerprint: string
}

export interface Key {
  kind: string
  id: string
  state: string
  made: string | null
  by: string
  held: number
  used: number
  of: number
  urgent: boolean
  skipped: Array<string> | null
  public_key?: string
  exposed?: boolean
  devices?: Array<string> | null
}

export interface KeyRing {
  gateway: string
  keys: Array<Key> | null
  status: Array<KeyStatus> | null
  wireguard: Array<Key> | null
}

export interface KeyStatus {
  kind: string
  rotating: boolean
  waiting_for: Array<KeyWait> | null
}

export interface KeyWait {
  name: string
  id: string
  online: boolean
}

export interface LANRoute {
  to: string
  via: string
}

export interface LDAP {
  url: string
  ca?: string
  bind_dn: string
  bind_password?: string
  base_dn: string
  filter?: string
  groups: Record<string, string> | null
}

export interface LeftBehind {
  devices: Array<string> | null
  unnamed?: number
  reason: string
  hint: string
}

export interface Link {
  url: string
  expires: string
}

export interface LoadSample {
  time: string
  sessions: number
  rx: number
  tx: number
}

export interface Login {
  id: string
  name: string
  role: string
  method: string
  address: string
  created: string
  expires: string
}

export interface LoginMethods {
  setup: boolean
  ldap: boolean
  oidc: string
}

export interface Loss {
  gateway: string
  safe: boolean
  devices: number
  cut_off: number
  reason: string
}

export interface MintedAPIToken {
  id: string
  name: string
  role: string
  state: string
  created_by: string
  created: string
  expires: string
  token: string
}

export interface MintedEnrolKey {
  id: string
  name: string
  state: string
  uses: number
  spent: number
  tags?: Array<string> | null
  approve: boolean
  ephemeral: boolean
  created_by: string
  created: string
  expires: string
  key: string
  addresses: Array<string> | null
}

export interface MintedToken {
  id: string
  state: string
  label: string
  gateway: string
  issuer: string
  uses: number
  spent: number
  used_by: Array<string> | null
  host: string
  standby: boolean
  created: string
  expires: string
  token: string
}

export interface Move {
  time: string
  cause: string
  from: string
  to: Array<string> | null
  devices: number
  gap_ms: number | null
}

export interface Network {
  name: string
  prefixes: Array<string> | null
  via: Array<string> | null
  probe?: string
  routed: boolean
  exits: Array<Exit> | null
  routes: Array<LANRoute> | null
  problems: Array<Check> | null
}

export interface OIDC {
  name: string
  issuer: string
  ca?: string
  client_id: string
  client_secret?: string
  groups_claim?: string
  scopes?: Array<string> | null
  groups: Record<string, string> | null
}

export interface Overview {
  status: Status
  gateways: Array<Gateway> | null
  can_lose_one: boolean
  because: string
  hint: string
  losses: Array<Loss> | null
  moves: Array<Move> | null
  alarms: Array<Alarm> | null
  conflicts: number
  now: LoadSample
  traffic: Array<Traffic> | null
}

export interface OwnDeviceList {
  devices: Array<Device> | null
  limit: number
  invited: string
}

export interface Preference {
  tag: string
  prefer: string
  gateways: Array<string> | null
  problem: string
}

export interface Problem {
  title: string
  status: number
  detail: string
  code: string
  hint?: string
  fields?: Array<StaleField> | null
}

export interface Reach {
  proxy: string
  virtual_address: string
  balancer: string
  open_paths: Array<string> | null
  failures: Array<Failure> | null
  dependent: boolean
}

export interface Receiver {
  name: string
  kind: string
  server: string
  to?: Array<string> | null
  categories?: Array<string> | null
  severity: string
  problem?: string
}

export interface RecoveryCodes {
  codes: Array<string> | null
}

export interface Restored {
  cluster: string
  made: string
  version: string
  records: number
  devices: number
  before: number
  after: number
  replaced?: string
  former_on_host?: string
}

export interface Resynced {
  buckets: number
  received: number
  sent: number
}

export interface RoleChanged {
  gateway: Gateway
  warning: string
}

export interface Rule {
  id: string
  from: string
  to: string
  expect?: string
  note?: string
  problem?: string
}

export interface RuleDefaults {
  devices?: string
  networks?: string
}

export interface RuleVerdict {
  allowed: boolean
  flows: Array<FlowVerdict> | null
}

export interface Rulebook {
  defaults: RuleDefaults
  rules: Array<Rule> | null
  expectations: Array<Rule> | null
}

export interface Setting {
  name: string
  value: string
  default: string
  empty: string
  meaning: string
}

export interface Side {
  value: string
  secret?: boolean
  gateway: string
  at: string | null
}

export interface Silence {
  id: string
  rule: string
  category: string
  gateway: string
  gateway_id: string
  until: string
  comment: string
}

export interface StaleField {
  field: string
  expected: unknown
  current: unknown
}

export interface Status {
  cluster: string
  gateway: string
  id: string
  ready: boolean
  not_ready: string
  state: string
  reason: string
  gateways: number
  devices: number
  sessions: number
  dataplane: string
  public_key: string
  pool: string
  version: string
  role: string
  site: string
  protocol: string
  format: number
  virtual_addresses: Array<VirtualAddress> | null
  failed: Array<string> | null
  stopped: Array<string> | null
  older: Array<string> | null
  auth_failures: number
  disk: Disk
  duplicates?: Array<DuplicateCluster> | null
  problems: Array<Check> | null
  admin: AdminPort | null
  earlier_pools: Array<string> | null
  private_endpoint: string
  container: boolean
}

export interface Stay {
  gateway: string
  from: string
  until: string | null
  endpoint: string
  cause: string
}

export interface Sync {
  gateway: string
  peers: Array<SyncPeer> | null
  alerts: Array<Alert> | null
  deletions: number
}

export interface SyncPeer {
  name: string
  id: string
  linked: boolean
  in_sync: boolean
  behind: number
  ahead: number
  revocations: number
  differs: boolean
  since: string
  last_seen: string | null
  failed: number
}

export interface TOTPSecret {
  secret: string
  url: string
}

export interface Token {
  id: string
  state: string
  label: string
  gateway: string
  issuer: string
  uses: number
  spent: number
  used_by: Array<string> | null
  host: string
  standby: boolean
  created: string
  expires: string
}

export interface Traffic {
  gateway: string
  rx: number
  tx: number
}

export interface TrafficStep {
  time: string
  rx: number
  tx: number
  devices: number
}

export interface Trunk {
  state: string
  rx_bytes: number
  tx_bytes: number
  mesh_bytes: number
  dropped: number
}

export interface User {
  name: string
  role: string
  created: string
  totp: boolean
  totp_missing: boolean
  recovery_codes: number
  disabled: boolean
  devices: Array<string> | null
  invitations: number
  join_tokens: number
  api_tokens: Array<string> | null
  enrol_keys?: Array<string> | null
}

export interface VirtualAddress {
  address: string
  holder: string
  next: Array<string> | null
}

export interface Written {
  kind: string
  name: string
  id: string
  fields: Array<string> | null
  at: string
  unseen_at_eviction: boolean
}
