"use strict";
// Builds each page from the admin API's JSON. Strings are inserted only as text, never as HTML.

const REFRESH_MS = 2000;
const LINKS_MAX = 40;
const EVENTS_MAX = 200;
const NAMES_MAX = 20;
// The lengths of the timeline, in hours.
const RANGES = [1, 24, 168];
const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "g", "rect", "path", "text", "title"]);
const SIGNS = { good: "✓", notice: "!", bad: "✗" };
let turn = 0;
// The kubeconfig context with which `isthmus dashboard` serves this page, if it does.
let context;

// Creates an element with attributes and children. Strings become text nodes.
function h(tag, attributes, ...children) {
  const inSvg = SVG_TAGS.has(tag) || attributes?.svg;
  const element = inSvg ? document.createElementNS(SVG, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name === "svg" || value === undefined || value === null || value === false) continue;
    element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...children.flat(9).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

// Updates `old` to match `next`. Unchanged nodes are not touched, so focus, selection and scroll positions stay.
function patch(old, next) {
  if (old.nodeType !== next.nodeType || old.nodeName !== next.nodeName) return old.replaceWith(next);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  for (const { name, value } of next.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  const [olds, nexts, chosen] = [[...old.childNodes], [...next.childNodes], next.selectedIndex];
  nexts.forEach((child, index) => (olds[index] ? patch(olds[index], child) : old.append(child)));
  olds.slice(nexts.length).forEach((child) => child.remove());
  if (old.nodeName === "SELECT" && old.selectedIndex !== chosen) old.selectedIndex = chosen;
}

async function ask(path) {
  const answer = await fetch(path, { headers: { accept: "application/json" } });
  const body = await answer.json();
  if (!answer.ok) throw new Error(body.error ?? `the gateway answered ${answer.status}`);
  return body;
}

const tenths = (number) => (number < 0.05 ? "<0.1" : number.toFixed(1));
const rate = (number) => `${number > 0 && number < 10 ? tenths(number) : number < 10000 ? Math.round(number) : `${Math.round(number / 1000)}k`}/s`;
const share = ({ per_second: all, failed_per_second: failed }) => (all > 0 ? (failed / all) * 100 : 0);
const errors = (calls) => (share(calls) === 0 ? "0 %" : `${tenths(share(calls))} %`);
const duration = (ms) => (ms === null ? "–" : ms < 1000 ? `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms` : `${(ms / 1000).toFixed(1)} s`);
const clock = (at) => new Date(at).toLocaleTimeString([], { hour12: false });
const day = (at) => (at ? new Date(at).toISOString().slice(0, 16).replace("T", " ") : "–");
const serviceLink = (name) => (name?.includes("/") && !/\s/.test(name) ? h("a", { href: `#/service/${encodeURI(name)}` }, name) : name);

// A table cell whose text may wrap.
const prose = (text) => h("span", { class: "prose" }, text);

function sign(severity) {
  const names = { good: "well", notice: "notice", bad: "failing" };
  return h("b", { class: severity, role: "img", "aria-label": names[severity] }, SIGNS[severity]);
}

const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

// A button that copies a command for the gateway of this page. `explain` needs its `socket`; all others only read.
function copy(command, socket) {
  const admin = command.startsWith("isthmus explain") ? `unix:${socket}` : `http://${location.hostname}:${location.port || 80}`;
  const whole = `${command} ${context ? `--context=${quoted(context)}` : `--admin ${quoted(admin)}`}`;
  return h("button", { type: "button", "data-copy": whole, title: whole }, `copy: ${command}`);
}

// Creates a table. Each column is [heading, function that returns a row's cell, whether the cells are numbers].
function table(caption, columns, rows, empty) {
  if (rows.length === 0) return h("p", null, empty);
  const kind = (isNumber) => (isNumber ? "number" : undefined);
  const head = columns.map(([name, , isNumber]) => h("th", { scope: "col", class: kind(isNumber) }, name));
  const line = (row) => h("tr", null, columns.map(([, cell, isNumber]) => h("td", { class: kind(isNumber) }, cell(row))));
  return h("div", { class: "scroll", tabindex: 0, role: "region", "aria-label": caption },
    h("table", { "aria-label": caption }, h("thead", null, h("tr", null, head)), h("tbody", null, rows.map(line))));
}

// Draws a history of calls as an area chart.
function curve(history, label, isWide) {
  const [width, height, most] = [450, 50, Math.max(1, ...history)];
  const points = history.map((count, step) => `L${(step * width) / Math.max(1, history.length - 1)} ${height - (count / most) * (height - 3)}`);
  const path = `M0 ${height} ${points.join(" ")} L${width} ${height} Z`;
  return h("svg", { class: isWide ? "wide" : "spark", viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none", role: "img", "aria-label": label },
    h("path", { class: "curve", d: path }));
}

/**
 * Returns the least of 1, 2, 5, 10, 20 and so on that is not below `value`.
 * @param {number} value
 */
function roundedUp(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, value)));
  return ([1, 2, 5].find((factor) => factor * power >= value) ?? 10) * power;
}

/**
 * Draws values over the last 15 minutes. A step without a value is a gap.
 * @param {string} title
 * @param {{name: string, kind: string, values: (number | null)[]}[]} lines The first has the highest values.
 * @param {(value: number) => string} format
 */
function chart(title, lines, format) {
  const peak = Math.max(0, ...lines[0].values.map((value) => value ?? 0));
  const top = roundedUp(peak);
  const path = ({ kind, values }) => h("path", { class: kind, d: values.map((value, step) =>
    (value === null ? "" : `${(values[step - 1] ?? null) === null ? "M" : "L"}${step} ${100 - (100 * value) / top} h1`)).join("") });
  const label = `${title} in the last 15 minutes, at most ${format(peak)}`;
  return h("figure", { class: "chart" },
    h("figcaption", null, h("b", null, title), h("ul", { class: "legend" }, lines.map(({ name, kind }) => h("li", { class: kind }, name)))),
    h("div", { class: "scale" }, [top, top / 2, 0].map((value) => h("span", null, format(value)))),
    h("svg", { viewBox: `0 0 ${lines[0].values.length} 100`, preserveAspectRatio: "none", role: "img", "aria-label": label },
      h("path", { class: "grid", d: [0, 50, 100].map((y) => `M0 ${y} h${lines[0].values.length}`).join("") }), lines.map(path)),
    h("div", { class: "times" }, ["15 min ago", "10", "5", "now"].map((text) => h("span", null, text))));
}

/**
 * Shows a service's errors and latency as charts, and as a table.
 * @param {{calls: number, failed: number, p50_ms: number | null, p99_ms: number | null}[]} steps
 * @param {number} seconds The length of a step.
 */
function charts(steps, seconds) {
  const failures = steps.map(({ calls, failed }) => (calls > 0 ? (100 * failed) / calls : null));
  const percent = (value) => `${Number(value.toFixed(1))} %`;
  const rows = steps.map((step, index) => ({ ...step, ago: (steps.length - index) * seconds, failures: failures[index] })).filter((step) => step.calls > 0).reverse();
  if (rows.length === 0) return h("p", null, "There were no calls, or they have just begun.");
  return [
    h("div", { class: "charts" },
      chart("Errors", [{ name: "failed calls", kind: "failing", values: failures }], percent),
      chart("Latency", [{ name: "p99", kind: "high", values: steps.map((step) => step.p99_ms) }, { name: "p50", kind: "crosses", values: steps.map((step) => step.p50_ms) }], duration)),
    h("details", null, h("summary", null, "The same as a table"),
      table("Errors and latency", [
        ["Ago", ({ ago }) => `${Math.floor(ago / 60)}:${String(ago % 60).padStart(2, "0")}`], ["Calls", (step) => rate(step.calls / seconds), true],
        ["Errors", (step) => percent(step.failures), true], ["p50", (step) => duration(step.p50_ms), true], ["p99", (step) => duration(step.p99_ms), true],
      ], rows))];
}

const moment = (at) => h("time", { datetime: new Date(at).toISOString() },
  new Date(at).toLocaleString([], { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hour12: false }));

function eventList(events) {
  if (events.length === 0) return h("p", null, "Nothing in the last day.");
  return h("ol", { class: "events" }, events.map((event) =>
    h("li", null, moment(event.at), sign(event.severity), h("span", null, event.service && [serviceLink(event.service), ": "], event.text))));
}

const callColumns = [
  ["Calls", (calls) => rate(calls.per_second), true],
  ["Errors", (calls) => h("span", { class: share(calls) > 0 ? "bad" : undefined }, errors(calls)), true],
];

const denials = (calls) => errors({ per_second: calls.per_second, failed_per_second: calls.denied_per_second ?? 0 });
// The columns of calls, with those that the mesh denies if any of these `rows` has some.
const columnsWithDenials = (rows) => (rows.some((calls) => calls.denied_per_second > 0) ? [...callColumns, ["Denied", denials, true]] : callColumns);

// The width of the page's content, in pixels.
const room = () => document.getElementById("main").clientWidth;
const summary = (calls) => `${rate(calls.per_second)}${share(calls) > 0 ? ` · ${errors(calls)} errors` : ""}`;
const isFailing = (calls) => share(calls) >= 1;

// A line of a diagram, from a row of calls.
function line(calls, crosses) {
  const texts = [`${rate(calls.per_second)}${calls.mutual_tls ? " mTLS" : ""}`, ...(share(calls) > 0 ? [`✗ ${errors(calls)}`] : [])];
  return { from: calls.from, to: calls.to, texts, weight: calls.per_second, isBad: isFailing(calls), crosses };
}

// The clusters, and the calls between them.
function map(clusters, links) {
  const box = (cluster) => {
    const isDown = cluster.reach === "down";
    const facts = `${cluster.called} ${cluster.called === 1 ? "service" : "services"} called`;
    return { id: cluster.name, isBad: isDown, texts: [`${isDown ? SIGNS.bad : SIGNS.good} ${cluster.name}`, isDown ? "does not answer" : summary(cluster), facts] };
  };
  const isKnown = (name) => clusters.some((cluster) => cluster.name === name);
  const lines = links.filter((link) => isKnown(link.from) && isKnown(link.to)).sort((one, other) => other.per_second - one.per_second);
  // The table below has all. The order by name keeps the layout steady.
  const busiest = new Set(lines.slice(0, LINKS_MAX));
  const width = room() < 760 ? room() : room() * 0.57;
  return diagram("Clusters and their calls", clusters.map(box), links.filter((link) => busiest.has(link)).map((link) => line(link, true)), width);
}

// The cluster that answered calls of a service or of an external host.
const answering = (cluster, name) => cluster ?? (name.includes("/") || name === "unknown" ? "nobody" : "external");

async function overview() {
  const page = await ask("/v1/overview");
  const { severity, text, command } = page.verdict;
  return ["Overview", h("h1", { class: "unseen" }, "Overview"),
    h("p", { class: `verdict ${severity}`, role: "status" }, sign(severity), h("span", null, text), command && copy(command)),
    h("div", { class: "columns" },
      h("section", null, h("h2", null, "Clusters"), map(page.clusters, page.links),
        table("Clusters", [
          ["Cluster", (cluster) => cluster.name],
          ["State", (cluster) => (cluster.reach === "down" ? h("span", { class: "bad" }, "silent") : cluster.reach === "up" ? "answers" : "not heard yet")],
          ["Region", (cluster) => cluster.region], ["Path", (cluster) => cluster.path ?? ""],
          ["Round trip", (cluster) => duration(cluster.round_trip_us ? cluster.round_trip_us / 1000 : null), true],
          ["Exports", (cluster) => cluster.exports, true], ...callColumns,
        ], page.clusters, "There is no cluster."),
        h("details", null, h("summary", null, "Calls between clusters"),
          table("Calls between clusters", [["From", (link) => link.from], ["To", (link) => link.to], ...callColumns], page.links, "There are none at present."))),
      h("section", null, h("h2", null, "Happened"), eventList(page.events))),
    h("h2", null, "Worst now"),
    table("Calls that fail, or are slow", [
      ["Caller", (calls) => serviceLink(calls.source)], ["Service", (calls) => serviceLink(calls.service)],
      ["Clusters", (calls) => `${calls.source_cluster ?? "outside"} → ${answering(calls.cluster, calls.service)}`], ...callColumns,
      ["p99", (calls) => duration(calls.p99_ms), true],
      ["Look closer", (calls) => copy(calls.command ?? "isthmus top", page.socket)],
    ], page.worst, "There are no calls at present.")];
}

async function services(parameters) {
  const [search, page] = [parameters.get("q") ?? "", Number(parameters.get("page") ?? 0)];
  const found = await ask(`/v1/overview/services?search=${encodeURIComponent(search)}&page=${page}`);
  const where = (service) => service.clusters.map(({ cluster, ready, total, reach }) => `${cluster} ${reach === "down" ? "silent" : `${ready}/${total}`}`).join(", ");
  const link = (to, text) => h("a", { href: `#/services?q=${encodeURIComponent(search)}&page=${to}` }, text);
  return ["Services", h("h1", null, search ? `Services with “${search}”` : "Services, the worst first"),
    table("Services", [
      ["Service", (service) => serviceLink(service.name)], ["Ready instances", (service) => prose(where(service))], ...columnsWithDenials(found.services),
      ["p99", (service) => duration(service.p99_ms), true],
      ["15 minutes", (service) => curve(service.history, `Calls of ${service.name} in the last 15 minutes`)],
    ], found.services, "No service has that in its name."),
    h("p", null, `${found.total} ${found.total === 1 ? "service" : "services"} `, page > 0 && link(page - 1, "previous 100"), " ", (page + 1) * 100 < found.total && link(page + 1, "next 100"))];
}

const span = (hours) => (hours === 1 ? "hour" : hours > 48 ? `${hours / 24} days` : `${hours} hours`);

async function service(parameters, [namespace, name]) {
  const path = `${encodeURIComponent(namespace)}/${encodeURIComponent(name)}`;
  const hours = Number(parameters.get("hours") ?? 0);
  const page = await ask(`/v1/overview/services/${path}${hours ? `?hours=${hours}` : ""}`);
  const full = page.service.name;
  const isReached = page.service.clusters.some((cluster) => cluster.ready > 0 && cluster.reach !== "down");
  const severity = !isReached || share(page.service) >= 5 ? "bad" : share(page.service) > 0 ? "notice" : "good";
  const part = (title, heading, parts, empty) => [h("h2", null, title), table(title, [[heading, (one) => one.name], ...columnsWithDenials(parts)], parts, empty)];
  const denied = (calls) => (calls.denied_per_second > 0 ? `, ${denials(calls)} denied by the mesh` : "");
  const served = page.clusters.reduce((sum, cluster) => sum + cluster.per_second, 0);
  const portion = (cluster) => (served > 0 ? ` (${Math.round((100 * cluster.per_second) / served)} %)` : "");
  const clusters = page.clusters.map((cluster) => [h("p", null, h("b", null, cluster.name), ` ${rate(cluster.per_second)}${portion(cluster)}, ${errors(cluster)} errors${denied(cluster)}`),
    curve(cluster.history, `Calls that ${cluster.name} served in the last ${hours ? span(hours) : "15 minutes"}`, true)]);
  const ranges = page.ranges.length > 0 && h("p", null, "Show the last ", [0, ...page.ranges].map((range) =>
    h("a", { href: `#/service/${path}${range ? `?hours=${range}` : ""}`, "aria-current": range === hours ? "true" : undefined, class: "range" }, range ? span(range) : "15 minutes")));
  const destinations = page.endpoints.levels.flatMap((level) => level.destinations.map((one) => ({ ...one, proximity: level.proximity })));
  const { measured_calls: measured, moved } = page.endpoints;
  const permille = (share) => `${(share / 10).toFixed(1)} %`;
  const results = ({ cluster, failed_percent: failed, late_percent: late }) => `${cluster} (${failed} % failed, ${late} % late)`;
  return [full, h("h1", null, full),
    h("p", { class: `verdict ${severity}` }, sign(severity), h("span", null,
      isReached ? `${rate(page.service.per_second)}, ${errors(page.service)} errors${denied(page.service)}, p99 ${duration(page.service.p99_ms)}` : "No instance is ready anywhere."),
      copy(`isthmus service show ${full}`)),
    h("section", null, h("h2", null, "Errors and latency, in the last 15 minutes"), charts(page.chart ?? [], page.step_seconds)),
    h("section", null, h("h2", null, "Routes and gRPC methods"),
      table("Routes and gRPC methods", [
        ["Route", (one) => one.route ?? "–"], ["gRPC method", (one) => one.grpc_method ?? "–"], ...columnsWithDenials(page.operations ?? []),
        ["p99", (one) => duration(one.p99_ms), true],
      ], page.operations ?? [], "No call matches a route or names a gRPC method at present.")),
    h("div", { class: "columns" },
      h("section", null, h("h2", null, `Where calls go, in the last ${hours ? span(hours) : "15 minutes"}`), ranges, clusters.length ? clusters : h("p", null, "There were no calls."),
        part("Versions", "Version", page.versions, "There are no calls at present.")),
      h("section", null, part("Callers", "Caller", page.callers, "Nobody calls it at present."), part("What it calls", "Service", page.calls, "It calls nobody at present."),
        h("h2", null, "Happened"), eventList(page.events))),
    h("h2", null, "Rules"),
    table("Rules", [["Requests", (rule) => prose(rule.requests)], ["What becomes of them", (rule) => prose(rule.outcome)], ["By", (rule) => prose(rule.object)], ["Route", (rule) => rule.route ?? "–"]],
      page.rules, "There are none: all requests go to the service itself."),
    h("h2", null, "Instances and gateways"),
    h("div", null, page.endpoints.port && h("p", null, `For port ${page.endpoints.port}.`,
      measured && ` Calls depart from the planned shares, so these are the shares of the last ${measured} calls from this cluster.`),
      (moved ?? []).map(({ percent, from, to }) => h("p", null, `In a brownout, ${percent} % of the calls for ${results(from)} move to ${results(to)}.`))),
    table("Instances and gateways", [
      ["Cluster", (one) => one.cluster], ["Address", (one) => h("code", null, one.address)], ["Ready", (one) => `${one.ready}/${one.total}`, true],
      ["Share", (one) => permille(one.share_permille), true], ...(measured ? [["Planned", (one) => permille(one.planned_permille), true]] : []),
      ["Problem", (one) => prose(one.problem ?? "–")],
    ], destinations, "It has none.")];
}

async function graph(parameters) {
  const [namespace, minutes] = [parameters.get("namespace") ?? "", parameters.get("minutes") ?? ""];
  const query = (changed) => new URLSearchParams(Object.entries({ namespace, minutes, ...changed }).filter(([, value]) => value));
  const page = await ask(`/v1/graph?${query()}`);
  const nodes = new Map(page.nodes.map((node) => [node.id, node]));
  const option = (name, text) => h("option", { value: `#/graph?${query({ namespace: name })}`, selected: name === namespace }, text ?? name);
  const range = (count, text) => h("a", { href: `#/graph?${query({ minutes: count })}`, "aria-current": count === minutes && "true", class: "range" }, text);
  const head = ["Graph", h("h1", null, "What depends on what"),
    h("p", { class: "controls" },
      h("label", null, "Namespace ", h("select", null, option("", "all"), [...new Set([...(page.namespaces ?? []), namespace])].filter(Boolean).map((name) => option(name)))),
      h("span", null, "The last", range("", "minute"), range("5", "5 minutes"), range("15", "15 minutes")))];
  if (nodes.size === 0) return [...head, h("p", null, "There were no calls.")];
  const box = (node) => {
    const [within, name] = node.label.includes("/") ? node.label.split("/") : [null, node.label];
    const kind = node.services > 1 ? [`${node.services} services`] : [within, node.versions?.join(" ")];
    const isUnanswered = !node.cluster && node.per_second > 0 && answering(null, node.id) === "nobody";
    const texts = [name, kind.filter(Boolean).join(" · "), node.per_second > 0 && summary(node)].filter(Boolean);
    const href = node.services > 1 ? `#/graph?${query({ namespace: name })}` : within && node.per_second > 0 ? `#/service/${encodeURI(node.label)}` : undefined;
    return { id: node.id, texts, href, isBad: isFailing(node), frame: node.cluster ?? (isUnanswered ? "no instance" : undefined) };
  };
  const crosses = ({ from, to }) => Boolean(nodes.get(from).cluster && nodes.get(to).cluster) && nodes.get(from).cluster !== nodes.get(to).cluster;
  const name = (id) => [nodes.get(id).label, nodes.get(id).cluster].filter(Boolean).join(" in ");
  return [...head,
    h("ul", { class: "legend" }, h("li", null, "within a cluster"), h("li", { class: "crosses" }, "between clusters"), h("li", { class: "failing" }, "1 % or more fail")),
    diagram("Services and their calls", page.nodes.map(box), page.edges.map((edge) => line(edge, crosses(edge))), room()),
    page.left_out > 0 && h("p", null, `${page.left_out} lines with fewer calls are left out: choose a namespace, or search for a service.`),
    h("h2", null, "The same as a table"),
    table("Calls", [["Caller", (edge) => name(edge.from)], ["Called", (edge) => name(edge.to)], ...callColumns, ["Mutual TLS", (edge) => (edge.mutual_tls ? "yes" : "no")]],
      page.edges, "All calls stay within one box: choose its namespace.")];
}

// Draws the part of the time from `start` to `end` during which an event lasted.
function bar(event, start, end) {
  const place = (at) => Math.min(197, Math.max(0, (200 * (at - start)) / (end - start)));
  const [left, right] = [place(event.at), place(event.ended_at ?? end)];
  const label = `From ${day(event.at)} UTC until ${event.ended_at ? day(event.ended_at) : "now"}`;
  return h("svg", { class: `timeline ${event.severity}`, viewBox: "0 0 200 12", role: "img", "aria-label": label },
    h("rect", { x: left, width: right - left + 3, height: 12 }));
}

async function failovers(parameters) {
  const hours = RANGES.find((range) => range === Number(parameters.get("last"))) ?? 24;
  const [status, { events }] = await Promise.all([ask("/v1/status?services=true"), ask(`/v1/events?within_ms=${hours * 3600000}`)]);
  const latest = events.sort((one, other) => Boolean(one.ended_at) - Boolean(other.ended_at) || other.last_at - one.last_at).slice(0, EVENTS_MAX);
  const range = (count) => h("a", { href: `#/failovers?last=${count}`, "aria-current": count === hours && "true", class: "range" }, span(count));
  const names = (all, describe) => prose(all.length === 0 ? "none"
    : [all.slice(0, NAMES_MAX).map((one, index) => [index > 0 && ", ", describe(one)]), all.length > NAMES_MAX && ` and ${all.length - NAMES_MAX} more`]);
  const load = (one) => [serviceLink(one.service), ` (${(1 + one.ready / one.ready_elsewhere).toFixed(1)} times)`];
  return ["Failovers", h("h1", null, "Failovers"),
    h("h2", null, "If a cluster is lost"), h("p", null, `The registry survives ${status.survives}.`),
    table("Services after the loss of a cluster", [
      ["Cluster", (loss) => [sign(loss.only_there.length + (loss.only_through ?? []).length > 0 ? "bad" : loss.overloaded.length > 0 ? "notice" : "good"), " ", loss.cluster]],
      ["Exports that are ready only there", (loss) => names(loss.only_there, serviceLink)],
      ["Exports behind its relays", (loss) => names(loss.only_through ?? [], serviceLink)],
      ["Exports that would carry more than twice their load", (loss) => names(loss.overloaded, load)],
    ], status.losses, "No exported service has a ready instance."),
    h("h2", null, "Timeline"), h("p", null, "Show the last ", RANGES.map(range), " ", copy(`isthmus event list --since ${hours}h`)),
    table("Timeline", [
      ["Began", (event) => moment(event.at)], [`Last ${span(hours)}`, (event) => bar(event, Date.now() - hours * 3600000, Date.now())],
      ["Service", (event) => serviceLink(event.service) ?? "–"], ["Event", (event) => prose(event.text)],
      ["Ended", (event) => (event.ended_at ? moment(event.ended_at) : h("b", null, "goes on"))],
    ], latest, "Nothing has happened in that time."),
    events.length > EVENTS_MAX && h("p", null, `${events.length - EVENTS_MAX} earlier events are left out.`)];
}

async function certificates() {
  const [ca, page] = await Promise.all([ask("/v1/ca"), ask("/v1/certificates")]);
  const left = ({ ends: end, due }) => {
    const days = (end - Date.now()) / 86400000;
    return h("span", { class: due ? "bad" : undefined }, `${day(end)} (${days < 2 ? `${Math.round(days * 24)} h` : `${Math.round(days)} days`})`);
  };
  const rotation = ca.rotation && [h("h2", null, `The root is being replaced: ${ca.rotation.phase}`),
    h("p", null, `${ca.rotation.clusters.filter((cluster) => cluster.done).length} of ${ca.rotation.clusters.length} clusters have done their part. Missing: ${ca.rotation.clusters.filter((cluster) => !cluster.done).map((cluster) => cluster.name).join(", ") || "none"}.`),
    h("progress", { max: ca.rotation.clusters.length, value: ca.rotation.clusters.filter((cluster) => cluster.done).length, "aria-label": "Clusters that have done their part" })];
  return ["Certificates", h("h1", null, "Certificates, and when they end"), rotation,
    table("Certificates", [["What", (one) => one.what], ["Whose", (one) => one.whose], ["Ends", left], ["Renewed", (one) => one.renewed]],
      page.certificates, "There is no certificate yet.")];
}

async function registry() {
  const [status, page] = await Promise.all([ask("/v1/status"), ask("/v1/registry")]);
  const name = (member) => (member?.cluster ? `${member.cluster}/${member.gateway}` : member ? `replica ${member.node}` : "nobody");
  const stale = status.registry.stale_since;
  const margin = page.quorum_margin === null ? "" : ` ${page.quorum_margin} more voters may fail.`;
  return ["Registry", h("h1", null, "Registry"),
    h("p", { class: `verdict ${stale ? "bad" : "good"}` }, sign(stale ? "bad" : "good"),
      h("span", null, stale ? `Nothing can be changed: no quorum since ${clock(stale)}. Traffic goes on.` : `Changes are possible. ${name(status.registry.leader)} leads.${margin}`)),
    table("Replicas", [
      ["Replica", (replica) => name(replica.member)], ["Role", (replica) => replica.role],
      ["Entries behind", (replica) => replica.lag_entries ?? "–", true], ["Heard", (replica) => (replica.heard_ms_ago === null ? "–" : `${duration(replica.heard_ms_ago)} ago`), true],
    ], page.replicas, "There is no replica."),
    status.registry.problems?.length > 0 && [h("h2", null, "Problems"), h("ul", null, status.registry.problems.map((problem) => h("li", null, problem)))]];
}

async function problems() {
  const page = await ask("/v1/problems");
  const severities = { error: "bad", warning: "notice", notice: "good" };
  const where = (problem) => (problem.file ? `${problem.file}${problem.line ? `:${problem.line}` : ""}` : (problem.about ?? "–"));
  return ["Problems", h("h1", null, "What is wrong in what was written"),
    table("Problems", [["State", (problem) => sign(severities[problem.severity] ?? "notice")], ["Where", (problem) => h("code", null, where(problem))], ["Object", (problem) => problem.object ?? "–"], ["What and why", (problem) => prose(problem.reason)], ["Since", (problem) => day(problem.since)]],
      page.problems, "Nothing.")];
}

const PAGES = { "": overview, services, service, graph, failovers, certificates, registry, problems };

async function show() {
  const current = ++turn;
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  const [page, ...rest] = path.split("/").map(decodeURIComponent);
  const main = document.getElementById("main");
  const freshness = document.getElementById("freshness");
  for (const link of document.querySelectorAll("nav a")) {
    const isCurrent = link.getAttribute("href") === `#/${page === "service" ? "services" : page}`;
    isCurrent ? link.setAttribute("aria-current", "page") : link.removeAttribute("aria-current");
  }
  try {
    const [title, ...content] = await (PAGES[page] ?? overview)(new URLSearchParams(query), rest);
    if (current !== turn) return;
    document.title = `${title} · Isthmus`;
    patch(main, h("main", { id: "main", tabindex: -1 }, content));
    freshness.textContent = "";
  } catch (error) {
    if (current !== turn) return;
    freshness.textContent = `${clock(Date.now())}: no answer (${error.message}). What is shown may be old; it is tried again.`;
  }
  // Histories from Prometheus change slowly, so they are refreshed less often.
  setTimeout(() => current === turn && show(), query?.includes("hours=") ? 15 * REFRESH_MS : REFRESH_MS);
}

document.addEventListener("click", async (event) => {
  const button = event.target.closest("[data-copy]");
  if (!button) return;
  await navigator.clipboard.writeText(button.dataset.copy);
  document.getElementById("freshness").textContent = `copied: ${button.dataset.copy}`;
});
document.addEventListener("change", (event) => {
  if (event.target.matches("select")) location.hash = event.target.value;
});
document.addEventListener("keydown", (event) => {
  const query = document.getElementById("query");
  if (event.key !== "/" || event.target === query || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  query.focus();
});
document.getElementById("search").addEventListener("submit", (event) => {
  event.preventDefault();
  location.hash = `#/services?q=${encodeURIComponent(document.getElementById("query").value)}`;
});
addEventListener("hashchange", () => {
  show();
  document.getElementById("main").focus({ preventScroll: true });
});
function introduce(status) {
  context = status.context;
  document.getElementById("federation").append(`${status.federation} · ${status.cluster}`);
}
// Errors are ignored here, because show() reports an unreachable gateway.
ask("/v1/status").then(introduce, () => {}).then(show);
