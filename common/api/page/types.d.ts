// The JSON that the page reads. `null` is a reading that is unavailable.

/** One event of `common/api/src/endpoint/page/events.rs`. */
interface PageEvent {
  endpoint: Endpoint;
  cluster: { nodes?: Mac[]; moves?: Move[]; flows?: Flow[]; former?: Record<string, string>; error?: string } | null;
}

interface Endpoint {
  now_s: number;
  is_operator: boolean;
  needs_key: boolean;
  is_node: boolean;
  /** The node beside a coordinator. */
  own_node: { origin: string; needs_key: boolean } | null;
  key: Key | null;
  not_ready: string[];
  models: string[];
  encoders: string[];
  /** Usable context of each model, in tokens. */
  declined: string[];
  contexts: Record<string, number>;
  /** The tokens that a coding agent keeps free for an answer, by model. */
  output_limits: Record<string, number>;
  names: Record<string, string>;
  pull: Pull | null;
  usage: {
    requests: UsageRecord[];
    totals: { key: string | null; requests: number; missed: number; joules: number | null }[];
  };
}

interface Progress {
  done: number;
  total: number;
}

interface Pull {
  model: string | null;
  is_running: boolean;
  is_cancelled?: boolean;
  /** A stage of `admin/src/models.rs`, without `node` while the endpoint's own machine downloads. */
  progress: Partial<Progress> & { stage?: string; node?: string; file?: string; reason?: string } | null;
  error: string | null;
}

/** A row of `coordinator/ledger/src/summary.rs`. */
interface Totals {
  name: string;
  requests: number;
  tokens: { prompt: number; completion: number };
  missed_minutes: number;
  joules: number | null;
  cloud_cost: number | null;
}

interface UsageRecord {
  request: string;
  at_ms: number;
  /** The id of its API key; `keys` of the admin API has the name. */
  key?: string | null;
  /** The machine that sent a request without a key, by name. Only `usage` of the admin API has it. */
  sender?: string;
  model: string;
  class: string;
  class_reason: string;
  outcome: string;
  cloud?: string;
  first_node?: string;
  fingerprint?: string;
  first_token_ms?: number;
  missed?: string[];
  /** Of each finished answer; only the endpoint that served the request has it. */
  reuse?: { disk_tokens: number; peer_tokens: number; drafted_tokens: number; accepted_tokens: number }[];
  answers: {
    prompt_tokens: number;
    cached_tokens?: number;
    completion_tokens: number;
    node?: string | null;
    queue_ms?: number;
    joules?: number;
    power_source?: string;
  }[];
}

interface Withdrawal {
  unconfirmed?: { machines: string[]; absent_laptops: string[] };
}

interface Key {
  id: string;
  name: string;
  terms: {
    class: string | null;
    classes: string[];
    models: string[];
    pools: string[];
    private: boolean;
    limits: Record<string, number | null>;
  };
  spent: Record<"minute" | "day", { requests: number; tokens: number }>;
}

/** A key of `admin/src/keys.rs`. */
interface ListedKey extends Key {
  expires_s: number | null;
  grace_until_s: number | null;
}

/** A job of `admin/src/batches.rs`. */
interface BatchJob {
  id: string;
  owner: string;
  has_key: boolean;
  endpoint: string;
  model: string | null;
  input: string | null;
  status: string;
  waiting: string | null;
  /** Absent while it has no rate. */
  estimated_end_s?: number;
  end_warning?: string;
  error: string | null;
  created_s: number;
  expires_s: number;
  ended_s: number | null;
  lines: number;
  succeeded: number;
  failed: number;
  machines: { name: string; lines: number }[];
  tokens: { prompt: number; cached: number; completion: number };
  joules: number | null;
  own_joules: number | null;
  metered_tokens: number;
}

/** The response of `whoami` in `admin/src/operators.rs`. */
interface Identity {
  role: string;
  node: string | null;
  allowed: string[];
  own_node_only: string[];
}

interface LastCopy {
  model: string;
  bytes: number;
  nodes: string[];
  copying_to: string | null;
  blocked: string | null;
}

/** A node of `admin/src/overview.rs`. */
interface Mac {
  id: string;
  name: string;
  role: string;
  joined_s: number;
  approved: boolean;
  presence: string;
  stopped?: boolean;
  refused?: boolean;
  declines?: boolean;
  /** The number of the coordinator that runs on it. */
  coordinator?: number;
  state?: string | null;
  state_reason?: string | null;
  availability: "Open" | "Cordoned" | { Draining: { until_s: number } };
  lease: { ends_s: number; drain_s: number; evicting: boolean } | null;
  shed: { level: string; since_s: number; reason: string } | null;
  stalled: { requests: number; reason: string; next: string } | null;
  comfort_watts: number | null;
  /** Null while it is not connected, like `address`. */
  version?: string | null;
  /** The IP address from which it is connected. */
  address?: string | null;
  report: Readings | null;
  progress?: (Progress & { model: string; is_copy: boolean })[] | null;
  prefills?: { model: string; progress: Prefill }[];
}

interface Prefill {
  done: number;
  tokens: number;
  left_ms: number | null;
}

interface Readings {
  at_ms: number;
  chip: string;
  watts: number | null;
  power_source: string;
  supply: string | null;
  battery: number | null;
  thermal: string | null;
  memory_total: number | null;
  memory_available: number | null;
  swap: number | null;
  blocked: string | null;
  /** Bytes free on the disk with its models. */
  disk_free?: number | null;
  models: number;
  /** Names of the loaded models. */
  loaded?: string[];
  slots: number | null;
  classes: { class: string; running: number; waiting: number; tokens: number }[];
}

interface Move {
  number: number;
  at_s: number;
  class: string;
  from: string;
  to: string;
  tokens: number;
  reason?: string;
}

/** Answers that run now. Local ones have `from === to`. */
interface Flow {
  /** The node whose endpoint the client called; null for a coordinator's endpoint and for batch jobs. */
  from: string | null;
  /** The node that generates them. */
  to: string;
  class: string;
  requests: number;
}

/** Usage in the step that begins at `at_s`. TTFT leaves batch out. */
interface Bucket {
  at_s: number;
  requests: number;
  /** Includes `cached_tokens`. */
  prompt_tokens: number;
  cached_tokens: number;
  completion_tokens: number;
  ttft_p50_ms: number | null;
  ttft_p95_ms: number | null;
  joules: number | null;
}

/** Every step from the start until now, oldest first, empty ones included. */
interface UsageSeries {
  step_s: number;
  total: Bucket;
  buckets: Bucket[];
}

/** An item of `admin/src/attention.rs`. Commands in its texts are in backticks. */
interface AttentionItem {
  severity: "bad" | "warn";
  node: string | null;
  problem: string;
  remedy: string;
}

/** An answer of `admin/src/history.rs`. */
interface NodeHistories {
  series: string;
  nodes: Record<string, [age_s: number, step_s: number, mean: number, max: number][]>;
}

interface PlannedModel {
  name: string;
  unplaced: string | null;
  policy: { replicas: number | string; pins: string[] };
  holders: { node: string; name: string; loaded: boolean | null; reason: string }[];
}

interface GateRule {
  gate: string;
  /** Of the limit, and of the gate's samples. */
  unit: string;
  trips_above: number;
}

interface GateEvent {
  name: string;
  gate: string;
  reason: string;
  /** Oldest first. */
  samples: { ago_s: number; value: number }[];
}

/** Answers of the admin API, by path. */
interface AdminData {
  "aliases": { aliases: Record<string, string> };
  "attention": { items: AttentionItem[] };
  "batches": BatchJob[];
  "clouds": {
    clouds: { name: string; month: { money: string; requests: number }; approval: { monthly_money: string } | null }[];
  };
  "gates": {
    rules: GateRule[];
    transitions: (GateEvent & { at_s: number; to: string })[];
    tickets: (GateEvent & { number: number; opened_s: number; closed: boolean; text: string })[];
  };
  "keys": ListedKey[];
  /** Names of revoked keys, by id. */
  "former-keys": Record<string, string>;
  "presence": { at_s: number; name: string; change: string; reason: string }[];
  "status": {
    not_ready?: string[];
    coordinators?: { number: number; name: string; this: boolean }[];
    last_copies?: LastCopy[];
    models?: {
      name: string;
      task?: string | null;
      weight_bytes: number;
      context: number;
      usable_context?: number | null;
      dequantized_bytes: number;
      fingerprint?: string | null;
    }[];
    nodes: (Omit<Mac, "report"> & { words?: string | null })[];
    team?: {
      url: string | null;
      /** Names of the unreachable coordinators. */
      unknown_on?: string[];
      /** Those of them whose endpoint was open, each with its last URL. */
      down?: Record<string, string>;
    } | null;
    nodes_ahead?: { name: string }[];
  };
  "whoami": Identity;
  "shedding": { at_s: number; name: string; level: string; reason: string }[];
  "usage": { latest: UsageRecord[]; month: Totals[]; senders?: Totals[] };
  "plan": { models: PlannedModel[] };
  "plan/moves": { history: { at_s: number; moves: { model: string; name: string; do: string; reason: string }[] }[] };
  /** The start and the step are in seconds, and multiples of 900. */
  [path: `usage/series/${number}/${number}`]: UsageSeries;
  [path: `history/${string}/${number}`]: NodeHistories;
  [path: `nodes/${string}/history/${string}/${number}`]: NodeHistories;
  [path: `plan/explain/${string}`]: { nodes: { node: string; name: string; why: string }[] };
}

/** Seconds since 1970, and a value. */
type Point = [number, number];

type Props = Record<string, string | number | boolean | null | undefined | ((event: Event) => unknown)>;
interface VNode {
  tag: string;
  props: Props;
  children: (VNode | string)[];
}
type Child = VNode | string | number | false | null | undefined | Child[];

interface View {
  label: string;
  /** The heading, where it is not the label. */
  title?(subpath: string): string;
  openTo: "all" | "key" | "operator";
  /** Scrolls with what it adds, unless the reader has scrolled up. */
  followsEnd?: boolean;
  render(endpoint: Endpoint, subpath: string): Child;
}

interface Loss {
  kind: string;
  text: string;
}
