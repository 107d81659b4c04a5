"use strict";
// The search box, the actors grouped by class, and the view of one actor. It builds on page.js.

const REFRESH_MS = 2000, TYPING_MS = 200, CLASSES_LOADED_MAX = 10;

// Returns the JSON reply to a query, or { error } with a text to show.
async function query(path, parameters) {
  try {
    const response = await request(`${path}?${new URLSearchParams(parameters)}`);
    return response.ok ? await response.json() : { error: (await response.text()).trim() };
  } catch {
    return { error: "The dashboard's server does not answer." };
  }
}

const stateText = (states) =>
  Object.entries(states).map(([name, count]) => `${amount(count)} ${name}`).join(", ");
function actorState(actor) {
  const since = actor.state !== "DEAD" && shown.initializing?.[actor.actor_id];
  return state(since ? `in __init__ for ${duration(Math.max(0, current() - since))}` : actor.state, ["ALIVE"], ["DEAD"]);
}
const shortId = (id) => `${id.slice(0, 8)}…${id.slice(-6)}`;

// -- actors by class ----------------------------------------------------------------------------

// The stream has exact counts but only the first actors, so the rows come from queries.
const listed = new Map(); // By class name: the reply for an open group.
let found = null; // The reply for the search, with its text.

const classKey = (name) => `class ${name}`;

function actorTable({ rows, is_cut: isCut, error }) {
  if (error) return make("p", { class: "note bad-text" }, error);
  const link = (row) => make("a",
    { href: `?actor=${row.actor_id}`, class: "id", title: row.actor_id, "data-key": row.actor_id },
    shortId(row.actor_id));
  const body = table(["id", "name", "state", ">-restarts", ">-pid"], rows.map((row) =>
    [link(row), row.name, actorState(row), row.num_restarts || "", row.pid || ""]));
  return make("div", {}, body, isCut ? make("p", { class: "note" }, "More are not shown: search for one.") : null);
}

function classGroup(name, states, reply) {
  const isOdd = Object.keys(states).some((each) => each !== "ALIVE" && each !== "DEAD");
  const summary = [make("b", {}, name), make("span", { class: isOdd ? "state odd" : null }, stateText(states))];
  const content = reply ? actorTable(reply) : make("p", { class: "note" }, "Loading…");
  return fold(searched() ? `found ${name}` : classKey(name), summary, content);
}

function showActors() {
  const { classes, class_count: classCount, states } = shown.actors;
  const cut = classCount > classes.length ? `; ${classes.length} of ${amount(classCount)} classes` : "";
  if (!searched()) {
    $("actors-hint").textContent = stateText(states) + cut;
    fill("actors", classes.map((each) => classGroup(each.name, each.states, listed.get(each.name))), "No actors.");
  } else if (found?.error) {
    fill("actors", [], found.error);
  } else if (found?.text === searched()) {
    $("actors-hint").textContent = `${found.is_cut ? "the first " : ""}${amount(found.rows.length)} found`;
    const byClass = new Map();
    for (const row of found.rows) byClass.set(row.class_name, [...(byClass.get(row.class_name) || []), row]);
    fill("actors", [...byClass].map(([name, rows]) => {
      const counts = {};
      for (const row of rows) counts[row.state] = (counts[row.state] || 0) + 1;
      return classGroup(name, counts, { rows });
    }), orNoMatch(""));
  }
}

async function loadClass(name) {
  listed.set(name, await query("/actors", { class: name }));
  showActors();
}

async function loadSearch() {
  const text = searched(), reply = await query("/actors", { search: text });
  if (text !== searched()) return; // The user has typed more.
  if (found?.text !== text) for (const row of reply.rows || []) opened.add(`found ${row.class_name}`);
  found = { ...reply, text };
  if (shown.actors) showActors();
}

$("actors").addEventListener("toggle", ({ target }) => {
  const name = target.querySelector("summary b").textContent;
  if (searched()) return;
  if (!target.open) listed.delete(name);
  else if (!listed.has(name)) {
    listed.set(name, null);
    loadClass(name);
  }
}, true);

let typing = 0;
$("search").addEventListener("input", () => {
  if (viewed()) navigate("/");
  clearTimeout(typing);
  if (searched()) typing = setTimeout(loadSearch, TYPING_MS);
  if (shown.nodes) showAll();
});
addEventListener("keydown", (event) => {
  if (event.key === "/" && event.target !== $("search")) {
    event.preventDefault();
    $("search").focus();
  }
});

// -- keyed actors -------------------------------------------------------------------------------

const keyCounts = ({ keys, active_keys: active, timers }) =>
  `${plural(keys, "key")}, ${amount(active)} active, ${plural(timers, "timer")}`;

function showShards() {
  const { rows, count, is_complete: isComplete } = shown.shards;
  $("shards-card").hidden = !count;
  $("shards-hint").textContent = `${plural(count, "shard")}: ${keyCounts(shown.shards)}${
    isComplete ? "" : "; some workers have not replied"}`;
  const cells = rows.filter((row) => matches(row.name, row.class_name, row.actor_id)).map((row) => [
    make("a", { href: `?actor=${row.actor_id}`, title: row.namespace, "data-key": row.actor_id }, row.name),
    row.class_name, nodeName(row.node_id), amount(row.keys), amount(row.active_keys), amount(row.timers),
  ]);
  const columns = ["shard", "-class", "-node", ">keys", ">active keys", ">timers"];
  fill("shards", cells.length ? [table(columns, cells)] : [], orNoMatch(""));
}

// -- one actor ----------------------------------------------------------------------------------

const viewed = () => new URLSearchParams(location.search).get("actor");
const PANELS = ["facts", "mailbox", "calls", "restarts", "timers", "log"];
const hint = (panel, text) => { $(`actor-${panel}-hint`).textContent = text; };

function nodeName(id) {
  const name = shown.nodes?.rows.find((node) => node.id === id)?.name;
  return name ? `${name} (${id.slice(0, 8)})` : id;
}

const shardOf = (actor) => shown.shards?.rows.find((row) => row.actor_id === actor.actor_id);

function showFacts({ actor }) {
  const { journal } = actor, worker = shown.workers?.rows.find((each) => each.id === actor.worker_id);
  const isRunning = actor.state !== "DEAD" && actor.node_id;
  const durable = journal?.durable === true ? ", durable" : journal?.durable ? `, in ${journal.durable}` : "";
  const isShort = journal && journal.copies.length < (journal.survives === "node" ? 2 : 1);
  const copies = journal && (journal.copies.map(nodeName).join(", ") || "none reachable");
  const held = (shown.devices || []).flatMap((row) => row.holders
    .filter((each) => each.actor_id === actor.actor_id)
    .map((each) => deviceName(row) + (each.share < 1 ? ` (share ${each.share})` : "")));
  const facts = [
    ["state", actorState(actor)],
    ["next restart", actor.restart_in_s && `in ${duration(actor.restart_in_s)}`],
    ["ended", actor.end_reason && [actor.end_reason, actor.death_cause].filter(Boolean).join(": ")],
    ["namespace", actor.name && actor.ray_namespace],
    ["lifetime", actor.is_detached && "detached"],
    ["node", isRunning && nodeName(actor.node_id)],
    ["process", isRunning && `pid ${actor.pid}${{ shared: ", shared", service: ", served" }[actor.isolation] || ""}`],
    ["CPU", isRunning && worker && worker.cpu !== null && percent(worker.cpu)],
    ["memory", isRunning && worker?.memory && bytes(worker.memory)],
    ["devices", held.join(", ")],
    ["journal", actor.state !== "DEAD" && (journal ? `recovery="${journal.recovery}"${durable}` : "none")],
    ["shard", shardOf(actor) && keyCounts(shardOf(actor))],
    ["copies", journal && make("span", { class: isShort ? "state odd" : null }, copies)],
  ];
  fill("actor-facts", [make("dl", {}, ...facts.filter(([, value]) => value).map(([name, value]) =>
    make("div", {}, make("dt", {}, name), make("dd", {}, value))))], "");
}

function showMailbox({ mailbox, queued, unsent, running, running_count: runningCount }) {
  const atCallers = unsent ? `, ${amount(unsent)} still at their callers` : "";
  hint("mailbox", `${mailbox.toLocaleString("en")} queued, ${amount(runningCount)} running${atCallers}`);
  const runs = running.map((run, at) => fold(`running ${at}`, [
    make("b", {}, run.name), make("span", {}, run.since_s === null ? "runs" : `has run for ${duration(run.since_s)}`),
  ], run.stack.join("\n") || "Its stack is not available."));
  const counts = queued.map(([name, count]) => [name, count.toLocaleString("en")]);
  fill("actor-mailbox", [...runs, ...(counts.length ? [table(["method", ">queued"], counts)] : [])],
    "No call is queued or running.");
}

function showCalls({ actor, calls }) {
  const isShared = actor.isolation === "shared";
  hint("calls", isShared ? `of every ${actor.class_name} in its shared process` : "newest first");
  fill("actor-calls", calls.length ? [table(["method", "-started", ">calls", ">took", "result"], calls.map((call) => [
    call.name, clock(call.started_at), amount(call.count), duration(call.duration_s),
    call.failed ? make("span", { class: "bad-text" }, "raised") : "returned",
  ]))] : [], "The node has no recent calls of it.");
}

function showRestarts({ actor: { restarts, num_restarts: count } }) {
  hint("restarts", count > restarts.length ? `the latest ${restarts.length} of ${amount(count)}` : count || "");
  const rows = [...restarts].reverse().map((each) =>
    [clock(each.time_ms / 1000), each.reason, each.delay_s ? duration(each.delay_s) : "none", each.message]);
  fill("actor-restarts", rows.length ? [table(["time", "reason", ">-backoff", "details"], rows)] : [],
    count ? "Their details were lost in a failover." : "It has not restarted.");
}

function showTimers({ actor, timers, timer_count: count }) {
  const stored = shardOf(actor)?.timers;
  if (stored) hint("timers", `${amount(stored)} stored; those of idle keys are not listed`);
  else hint("timers", count ? `${amount(count)} will call it` : "");
  fill("actor-timers", timers.length ? [table(["method", "due", "repeats", ">timers"], timers.map((timer) => [
    timer.method, timer.due_in_s === null ? "when a watched actor ends" : `in ${duration(timer.due_in_s)}`,
    timer.period_s ? `every ${duration(timer.period_s)}` : "no", amount(timer.count),
  ]))] : [], stored ? `Its keys have ${plural(stored, "stored timer")}.` : "No timer will call it.");
}

function showLog({ actor, log }) {
  const isShared = actor.isolation === "shared", place = $("actor-log");
  const isAtEnd = place.scrollHeight - place.scrollTop - place.clientHeight < 8;
  hint("log", isShared ? "the last lines of its shared process" : "the last lines, also of earlier incarnations");
  const lines = log.flatMap(([time, name, isStderr, text]) => [
    make("time", {}, `${clock(time)} ${isShared && name ? `(${name}) ` : ""}`),
    make("span", { class: isStderr ? "bad-text" : null }, `${text}\n`),
  ]);
  fill("actor-log", lines.length ? [make("pre", {}, ...lines)] : [],
    actor.is_served ? "Its output goes to the program that serves it." : "It has printed nothing recently.");
  if (isAtEnd) place.scrollTop = place.scrollHeight;
}

async function loadActor() {
  const id = viewed(), view = await query("/actor", { id });
  if (id !== viewed()) return;
  const silent = Object.values(view.missing || {});
  const note = view.error || (silent.length ? `The counts may be too low. No reply: ${silent.join("; ")}` : "");
  $("actor-note").hidden = !note;
  $("actor-note").textContent = note;
  if (view.error) return;
  const { class_name: className, name } = view.actor;
  $("actor-title").textContent = name ? `${name} · ${className}` : className;
  for (const show of [showFacts, showMailbox, showCalls, showRestarts, showTimers, showLog]) show(view);
}

// -- navigation ---------------------------------------------------------------------------------

function showView() {
  const id = viewed();
  $("actor").hidden = !id;
  $("overview").hidden = Boolean(id);
  if (!id) return;
  $("actor-title").textContent = "Actor";
  $("actor-id").textContent = id;
  $("actor-note").hidden = true;
  for (const panel of PANELS) $(`actor-${panel}`).replaceChildren();
  for (const panel of PANELS.slice(1)) hint(panel, "");
  $("actor-title").focus();
  loadActor();
}

function navigate(url) {
  history.pushState(null, "", url);
  showView();
}

// The token is kept in this tab, so a link opens here.
for (const id of ["actors", "shards", "devices"]) $(id).addEventListener("click", (event) => {
  const link = event.target.closest("a");
  if (!link) return;
  event.preventDefault();
  navigate(link.href);
});
$("back").addEventListener("click", () => navigate("/"));
addEventListener("popstate", showView);

async function keepLoading() {
  for (;;) {
    await new Promise((done) => setTimeout(done, REFRESH_MS));
    if (document.hidden || !shown.actors) continue;
    if (viewed()) await loadActor();
    else if (searched()) await loadSearch();
    else for (const name of [...listed.keys()].slice(-CLASSES_LOADED_MAX)) await loadClass(name);
  }
}

showView();
keepLoading();
