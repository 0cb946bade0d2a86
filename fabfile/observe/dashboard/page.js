// Keeps the page up to date and runs its actions. The server renders all HTML; command output is inserted as plain text.
"use strict";

const $ = (id) => document.getElementById(id);
const title = document.title;
let lastMessageAt = 0; // time of the server's last message, in ms
let updatedAt = null; // {cluster, hosts}: Unix time of the latest data from each, in seconds
let run = null; // latest known state of the most recent command
let shownRun = null; // number of the run that the panel shows
let dismissedRun = null; // number of the run whose panel was closed
let declinedRun = null; // number of the run whose prompt was answered with No
let seenRun = null; // number of the run whose outcome the panel has shown
let log = null;
let refusal = null; // why a command was refused; displayed with the running command that blocks it

// Replace a part of the page, preserving open sections, focus and scroll positions.
function replacePart(id, html) {
  const part = $(id);
  const open = [...part.querySelectorAll("details[open][id]")].map((item) => item.id);
  const focus = part.contains(document.activeElement) ? document.activeElement : null;
  const scrolled = [...part.querySelectorAll("[id][tabindex]")].map((item) => [item.id, item.scrollTop]);
  const summary = focus && focus.tagName === "SUMMARY" ? focus.parentElement.id : null;
  part.innerHTML = html;
  for (const item of open) if ($(item)) $(item).open = true;
  for (const [item, top] of scrolled) if ($(item)) $(item).scrollTop = top;
  if (summary && $(summary)) $(summary).firstElementChild.focus();
  else if (focus && focus.id && $(focus.id)) $(focus.id).focus();
}

function ago(seconds) {
  if (seconds < 0) return "in a moment";
  if (seconds < 90) return `${Math.round(seconds)} s ago`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min ago`;
  if (seconds < 129600) return `${Math.round(seconds / 3600)} h ago`;
  return `${Math.round(seconds / 86400)} days ago`;
}

function tick() {
  const now = Date.now() / 1000;
  for (const time of document.querySelectorAll("time[data-at]")) {
    if (!time.title) time.title = time.textContent;
    const label = ago(now - time.dataset.at);
    if (time.textContent !== label) time.textContent = label;
  }
  const link = $("link");
  const idle = (Date.now() - lastMessageAt) / 1000;
  if (!lastMessageAt) return;
  if (idle > 4) {
    link.dataset.state = "lost";
    link.textContent = `disconnected from the dashboard; last update ${ago(idle)}`;
  } else if (updatedAt.cluster && now - updatedAt.cluster > 15) {
    link.dataset.state = "old";
    link.textContent = `no manager is reachable; services last updated ${ago(now - updatedAt.cluster)}`;
  } else {
    link.dataset.state = "live";
    link.textContent = updatedAt.hosts ? `live; hosts updated ${ago(now - updatedAt.hosts)}` : "live";
  }
  document.body.classList.toggle("stale", link.dataset.state === "lost");
}

function connect() {
  const live = new EventSource("live");
  live.addEventListener("parts", (event) => {
    for (const [id, html] of Object.entries(JSON.parse(event.data))) replacePart(id, html);
    const headline = $("headline").querySelector("[data-level]");
    document.title = `${headline.textContent} – ${title}`;
    $("icon").href = `${headline.dataset.level}.svg`;
    tick();
  });
  live.addEventListener("run", (event) => {
    run = JSON.parse(event.data);
    showRun();
    showActivity();
  });
  live.addEventListener("now", (event) => {
    lastMessageAt = Date.now();
    updatedAt = JSON.parse(event.data);
    tick();
  });
  live.onerror = () => {
    if (live.readyState !== EventSource.CLOSED) return; // the browser reconnects automatically
    setTimeout(connect, 2000);
  };
}

async function post(path, value) {
  try {
    const response = await fetch(path, { method: "POST", headers: { "X-Nexus": "1" }, body: JSON.stringify(value) });
    return response.ok ? null : await response.text();
  } catch {
    return "The dashboard command is unreachable. Is it still running?";
  }
}

// The panel shows either a command and its prompt, or a log.

function openPanel(label) {
  closeLog();
  shownRun = refusal = null;
  $("panel-title").textContent = label;
  $("output").textContent = "";
  $("outcome").textContent = "";
  for (const id of ["count", "units", "answer", "stop"]) $(id).hidden = true;
  if (!$("panel").open) $("panel").showModal();
}

function closeLog() {
  if (log) log.close();
  log = null;
}

function write(text, replace) {
  const output = $("output");
  const atEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 40;
  if (replace) output.textContent = text;
  else output.append(text);
  while (output.childNodes.length > 1000) output.firstChild.remove(); // a log may be open for days
  if (atEnd) output.scrollTop = output.scrollHeight;
}

async function start(action, values) {
  $("outcome").textContent = "starting …";
  const refused = await post("run", { action, values });
  if (!refused) return;
  dismissedRun = null;
  if (run && run.code === null) showRun(); // show the command that is still running, so that it can be stopped
  $("outcome").textContent = refusal = refused;
}

function describeOutcome() {
  if (run.code === null) return run.question ? "waiting for confirmation" : refusal ?? "running …";
  if (run.code === 0) return "done";
  return declinedRun === run.number ? "canceled" : `failed with exit code ${run.code}`;
}

// The header names a command that is running, or whose failure the user has not seen. A click opens its output.
function showActivity() {
  const hasFailed = Boolean(run?.code) && declinedRun !== run.number;
  $("activity").hidden = !run || !(run.code === null || (hasFailed && seenRun !== run.number));
  $("activity").classList.toggle("failing", hasFailed);
  if (run) $("activity").textContent = `${hasFailed ? "Failed" : "Running"}: ${run.command}`;
}

function showRun() {
  const isNew = shownRun !== run.number;
  if (isNew && run.code !== null && !$("panel").open) return; // it finished before the page was opened
  if (isNew && run.question === null && (log || dismissedRun === run.number)) return; // the user is viewing something else
  if (isNew) {
    openPanel(run.command);
    shownRun = run.number;
  }
  if (run.question !== null && !$("panel").open) $("panel").showModal(); // a prompt must be visible
  write(run.output, true);
  $("stop").hidden = run.code !== null;
  $("outcome").textContent = describeOutcome();
  if (run.code !== null && $("panel").open) seenRun = run.number;
  const prompting = run.question !== null;
  if (prompting === !$("answer").hidden) return;
  $("answer").hidden = !prompting;
  if (!prompting) return;
  const named = run.question !== "y";
  $("typed").hidden = $("typed-label").hidden = !named;
  $("typed").value = "";
  $("typed-label").textContent = named ? `Type ${run.question} to continue` : "";
  $("yes").textContent = named ? "Continue" : "Yes";
  $("answer").dataset.named = named ? "1" : "";
  (named ? $("typed") : $("no")).focus();
}

// Hide the form at once, so that a second click cannot answer the next prompt.
async function answer(text) {
  $("answer").hidden = true;
  if (text === "n") declinedRun = shownRun;
  const error = await post("answer", { number: shownRun, text });
  if (error) $("outcome").textContent = error;
}

function showLog(kind, name, unit = "") {
  openPanel(kind === "host" ? `Logs for host ${name}` : `Logs for service ${name}`);
  $("units").hidden = kind !== "host";
  $("units").dataset.name = name;
  $("unit").value = unit;
  $("outcome").textContent = "loading …";
  log = new EventSource(`logs?kind=${kind}&name=${encodeURIComponent(unit ? `${name}/${unit}` : name)}`);
  log.addEventListener("lines", (event) => {
    const lines = JSON.parse(event.data);
    if (lines.length) write(`${lines.join("\n")}\n`);
    $("outcome").textContent = $("output").textContent ? "following" : "no lines yet";
  });
  log.onerror = ({ target }) => {
    const isRefused = target.readyState === EventSource.CLOSED; // the browser does not try again
    $("outcome").textContent = isRefused ? "this log is unavailable; reload the page" : "disconnected; reconnecting …";
  };
}

document.addEventListener("click", (event) => {
  const button = event.target.closest("button[data-action], button[data-log]");
  if (!button) return;
  const { action, name, count } = button.dataset;
  if (button.dataset.log) return showLog(button.dataset.log, name);
  openPanel(`${button.dataset.title ?? button.textContent} ${name}`);
  if (action !== "scale") return start(action, [name]);
  $("count").hidden = false;
  $("count").dataset.name = name;
  $("instances").value = count;
  $("instances").focus();
});

$("unit").addEventListener("change", () => showLog("host", $("units").dataset.name, $("unit").value));
$("count").addEventListener("submit", (event) => {
  event.preventDefault();
  $("count").hidden = true;
  start("scale", [$("count").dataset.name, $("instances").value]);
});
$("answer").addEventListener("submit", (event) => {
  event.preventDefault();
  answer($("answer").dataset.named ? $("typed").value : "y");
});
$("no").addEventListener("click", () => answer("n"));
$("stop").addEventListener("click", async () => {
  const error = await post("stop", {});
  if (error) $("outcome").textContent = error;
});
$("activity").addEventListener("click", () => {
  openPanel(run.command);
  shownRun = run.number;
  showRun();
  showActivity();
});
$("look").addEventListener("click", () => post("look", {}));
$("panel-close").addEventListener("click", () => $("panel").close());
$("panel").addEventListener("close", () => {
  closeLog();
  dismissedRun = shownRun ?? dismissedRun;
  if (!$("answer").hidden) answer("n"); // closing the panel declines the prompt
});
if ($("drill")) {
  $("drill").addEventListener("submit", (event) => {
    event.preventDefault();
    openPanel(`Drill ${$("which").value}`);
    start(event.submitter.value, [$("which").value]);
  });
}

setInterval(tick, 1000);
tick();
connect();
