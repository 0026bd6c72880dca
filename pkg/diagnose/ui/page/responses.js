// Status codes and latency of routes (src/route_stats.rs), and how to call a route.

const isWebRoute = ({ kind }) => kind === "HTTP" || kind === "HTTPS";

/** The responses of the last minute. Requests that failed before a backend was chosen belong to the broken backends. */
function responsesOf(service, entrance) {
  if (!isWebRoute(entrance)) return undefined;
  const own = cluster.responses.get(`${service.key} ${entrance.counter}`);
  if (own || !(entrance.problem || service.fault)) return own;
  return cluster.responses.get(`${entrance.origin} ${entrance.counter}`);
}

/** `bad` if all routes with requests fail, `warn` if some requests do. */
function responseHealth(service) {
  const all = service.entrances.map((entrance) => responsesOf(service, entrance)?.health).filter(Boolean);
  if (all.every((health) => health === "good")) return null;
  return all.every((health) => health === "bad") ? "bad" : "warn";
}

const duration = (ms) => (ms < 1 ? "<1 ms" : ms < 1000 ? `${Math.round(ms)} ms` : `${number(ms / 1000)} s`);
const ago = (seconds) => (seconds < 10 ? "just now" : `${seconds} s ago`);

/** Rounds to 0% or 100% only if that is exact. */
function percent(part, whole) {
  const share = (100 * part) / whole;
  return part > 0 && share < 1 ? "<1%" : `${part < whole ? Math.min(Math.round(share), 99) : 100}%`;
}

/** The share of server errors. Client errors are normal, so a status below 500 shows only if most responses have it. */
function errorBadge(stats) {
  if (!stats?.errors) {
    const usual = stats?.codes.find((code) => code.status >= 400 && code.count > stats.count / 2);
    return usual && h("mark.warn", `${usual.status} · ${percent(usual.count, stats.count)}`);
  }
  const isUniform = stats.codes.every(({ status }) => status < 500 || status === stats.lastError.status);
  const share = percent(stats.errors, stats.count);
  return h("mark", { class: stats.health }, `${isUniform ? stats.lastError.status : "5xx"} · ${share}`);
}

function originText(origin, times) {
  if (origin === "abandoned") return `${count(times, "request")} whose client left before the response`;
  return `${count(times, "response")} from the ${origin === "backend" ? "backend" : "ingress"}`;
}

function statusCodes(stats) {
  if (!stats) return h("span.dim", cluster.gaps.has("responses") ? "unknown" : "no requests");
  const code = ({ status, count: times, origin }) =>
    h(
      "mark",
      {
        class: status >= 500 ? "bad" : status >= 400 ? "warn" : "good",
        title: originText(origin, times),
      },
      `${status} · ${percent(times, stats.count)}`,
    );
  return h("span.codes", stats.codes.map(code));
}

function lastErrorText({ status, ageSeconds, text }) {
  return `${status} from the ${text ? "ingress" : "backend"}, ${ago(ageSeconds)}${text ? `: ${text}` : ""}`;
}

const shellWord = (word) => (/^[\w./:@-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** A command that requests a route at its address, without a DNS record. */
function curlCommand({ target, addresses }) {
  const url = addresses && URL.canParse(target) && new URL(target);
  if (!url) return null;
  const address = withPort(addresses[0], url.port || (url.protocol === "https:" ? 443 : 80));
  return `curl --connect-to ${shellWord(`::${address}`)} ${shellWord(target)}`;
}

/** Routes have an address once their controller has published one. */
const addressText = ({ origin, addresses }) => origin && (addresses ? few(addresses, 1) : "no address");

function routesSection() {
  const withStats = (service) =>
    service.entrances
      .filter(({ origin }) => origin)
      .map((entrance) => ({ service, entrance, stats: responsesOf(service, entrance) }));
  const rank = ({ stats }) => ({ bad: 0, warn: 1, good: 2 })[stats?.health] ?? 3;
  const routes = shownServices()
    .flatMap(withStats)
    .sort((a, b) => rank(a) - rank(b));

  const name = ({ service, entrance }) => [
    h("a.name", { href: link({ view: "network", service: service.key, entrance: entrance.id }) }, entrance.label),
    h("small", `to ${service.key}`),
    h("small.narrow", addressText(entrance)),
  ];
  const codes = ({ entrance, stats }) =>
    isWebRoute(entrance)
      ? [statusCodes(stats), stats?.lastError && h("small", lastErrorText(stats.lastError))]
      : h("span.dim", `${entrance.kind} is not inspected`);
  const latency = (title, place) => ({
    title,
    cell: ({ stats }) => (stats ? duration(stats.latencyMs[place]) : "–"),
    class: ["number", title !== "p95" && "wide"],
    order: descending(({ stats }) => stats?.latencyMs[place]),
  });
  const columns = [
    { title: "Route", cell: name },
    { title: "Address", cell: ({ entrance }) => h("span.mono", addressText(entrance)), class: "wide whole" },
    { title: "Status codes", cell: codes, class: "status", order: descending(({ stats }) => stats?.errors) },
    {
      title: "Requests",
      cell: ({ stats }) => perSecond(stats?.rate) || "–",
      class: "number wide",
      order: descending(({ stats }) => stats?.rate),
    },
    ...["p50", "p95", "p99"].map(latency),
  ];
  const keyOf = ({ service, entrance }) => `${service.key} ${entrance.id}`;
  const content = routes.length ? list(columns, routes, keyOf, "routes") : empty("No Ingresses or routes.");
  const remark = "Responses in the last minute. Latency is the time to the response headers.";
  return section("Routes", remark, h("div.routes", content), gapNotes("responses"));
}

/** What is unknown, so that an empty list is not mistaken for no traffic. */
function gapNotes(...keys) {
  return keys.filter((key) => cluster.gaps.has(key)).map((key) => h("p.remark.gap", cluster.gaps.get(key)));
}
