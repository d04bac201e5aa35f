// Fills the log screen from its stream. Nodes send the lines of one task after those of another, so they are sorted here.
"use strict";

(() => {
  const MAX_LINES = 2000;
  const MAX_GAPS = 5;
  const TYPING_MS = 250;
  const [form, list, until] = [$("#selection"), $("#lines"), $("#until")];
  let lines = [];
  let [total, isDue] = [0, false];

  const element = (name, properties) => Object.assign(document.createElement(name), properties);

  function query() {
    const parameters = new URLSearchParams(new FormData(form));
    if (until.value) parameters.set("until", new Date(until.value) / 1000);
    return parameters;
  }

  function row({ time, task, text, stderr }) {
    const message = element("span", { textContent: text });
    const wanted = form.elements.text.value.toLowerCase();
    const at = wanted ? text.toLowerCase().indexOf(wanted) : -1;
    if (at >= 0) {
      const end = at + wanted.length;
      message.replaceChildren(text.slice(0, at), element("mark", { textContent: text.slice(at, end) }), text.slice(end));
    }
    const line = element("div", { className: stderr ? "stderr" : "" });
    const when = skep.clock(new Date(time), { second: "2-digit", fractionalSecondDigits: 3 });
    line.append(element("time", { dateTime: time, textContent: when }), element("b", { textContent: task, title: task }), message);
    return line;
  }

  // Adds the rows that are missing, and leaves the others alone, so that a selection stays.
  function draw() {
    isDue = false;
    const follows = list.scrollHeight - list.scrollTop - list.clientHeight < 30;
    let next = null;
    for (const line of lines.toReversed()) next = line.row ??= list.insertBefore(row(line), next);
    if (follows) list.scrollTop = list.scrollHeight;
    const shown = total > lines.length ? `The newest ${lines.length} of ${total} lines.` : `${total || "No"} ${total === 1 ? "line" : "lines"}.`;
    const tail = form.elements.text.value || until.value ? "" : " Each task begins with its last 500; a search and a download read all.";
    const isRefused = total === 0 && $("#gaps").children.length > 0;
    $("#count").textContent = isRefused ? "" : `${shown}${until.value ? "" : " New ones appear here."}${tail}`;
  }

  function add(data) {
    for (const item of JSON.parse(data)) {
      if (item.gap === undefined) total += 1, lines.push(item);
      else if ($("#gaps").children.length < MAX_GAPS) $("#gaps").append(element("p", { className: "note warning", textContent: `Lines are missing. ${item.gap}` }));
    }
    lines.sort((a, b) => (a.time < b.time ? -1 : Number(a.time > b.time)));
    for (const old of lines.splice(0, Math.max(0, lines.length - MAX_LINES))) old.row?.remove();
    if (!isDue) requestAnimationFrame(draw);
    isDue = true;
  }

  function showAbsent(data) {
    const nodes = JSON.parse(data);
    const textContent = `The lines of tasks on these nodes are missing, because they are away: ${nodes.join(", ")}.`;
    Object.assign($("#absent"), { hidden: nodes.length === 0, textContent });
  }

  function clear() {
    [lines, total] = [[], 0];
    list.replaceChildren();
    $("#gaps").replaceChildren();
    draw();
  }

  function url() {
    history.replaceState(null, "", `?${query()}`);
    $("#download").search = query();
    return `/logs/lines?${query()}`;
  }

  if (until.dataset.seconds) {
    const date = new Date(until.dataset.seconds * 1000);
    until.value = new Date(date - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);
  }
  const reopen = skep.stream(url, { open: clear, lines: add, alive: showAbsent, lost: () => skep.load().catch(() => {}) });
  let typing;
  form.addEventListener("submit", (event) => event.preventDefault());
  form.addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(reopen, TYPING_MS);
  });
})();
