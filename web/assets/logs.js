// Fills the log screen from its stream. Nodes send the lines of one task after those of another, so they are sorted here.
"use strict";

(() => {
  const MAX_LINES = 2000;
  const MAX_GAPS = 5;
  const MAX_NOTES = 50;
  const MIN_PAUSE_MS = 150;
  const TYPING_MS = 250;
  const [form, list, until] = [$("#selection"), $("#lines"), $("#until")];
  // The lines that have a row, and those that wait for the next drawing.
  let [lines, arrived] = [[], []];
  let [total, pause, timer] = [0, MIN_PAUSE_MS, null];

  const element = (name, properties) => Object.assign(document.createElement(name), properties);

  function query() {
    const parameters = new URLSearchParams(new FormData(form));
    if (until.value) parameters.set("until", new Date(until.value) / 1000);
    return parameters;
  }

  // The pieces of a line with their colours. `start` and `end` are the places of the match in the whole line.
  function pieces(spans, start, end) {
    let offset = 0;
    return spans.map(([className, text]) => {
      const [from, to] = [start, end].map((place) => Math.max(0, place - offset));
      const [piece, match] = [element("span", { className }), text.slice(from, to)];
      piece.append(text.slice(0, from), match && element("mark", { textContent: match }), text.slice(to));
      offset += text.length;
      return piece;
    });
  }

  function row({ time, task, text, spans, stderr }) {
    const wanted = form.elements.text.value.toLowerCase();
    const at = wanted ? text.toLowerCase().indexOf(wanted) : -1;
    const message = element("span");
    if (spans || at >= 0) message.append(...pieces(spans ?? [["", text]], at, at < 0 ? at : at + wanted.length));
    else message.textContent = text;
    const line = element("div");
    line.classList.toggle("stderr", stderr);
    line.classList.toggle("context", wanted !== "" && at < 0 && form.elements.context.value !== "0");
    const when = skep.clock(new Date(time), { second: "2-digit", fractionalSecondDigits: 3 });
    line.append(element("time", { dateTime: time, textContent: when }), element("b", { textContent: task, title: task }), message);
    return line;
  }

  const isAtEnd = () => list.scrollHeight - list.scrollTop - list.clientHeight < 30;
  const newest = (all) => all.sort((a, b) => (a.time < b.time ? -1 : Number(a.time > b.time))).splice(-MAX_LINES);

  // Adds the rows that are missing, and leaves the others alone, so that a selection stays. While the reader has scrolled
  // back, nothing moves.
  function draw() {
    const start = performance.now();
    const follows = isAtEnd();
    if (follows) {
      const all = lines.concat(arrived.splice(0));
      lines = newest(all);
      for (const old of all) old.row?.remove();
      let next = null;
      for (const line of lines.toReversed()) next = line.row ??= list.insertBefore(row(line), next);
      list.scrollTop = list.scrollHeight;
    }
    const shown = total > lines.length ? `The newest ${lines.length} of ${total} lines.` : `${total || "No"} ${total === 1 ? "line" : "lines"}.`;
    const tail = form.elements.text.value || until.value ? "" : " Each task begins with its last 500; a search and a download read all.";
    const isRefused = total === 0 && $("#gaps").children.length > 0;
    const count = isRefused ? "" : `${shown}${until.value ? "" : " New ones appear here."}${tail}`;
    $("#count").textContent = follows || arrived.length === 0 ? count : "Paused. Scroll to the end for the new lines.";
    // A slow machine draws less often, so that it has time for the reader.
    pause = Math.max(MIN_PAUSE_MS, 4 * (performance.now() - start));
    timer = null;
  }

  const drawSoon = () => (timer ??= setTimeout(draw, pause));

  function add(data) {
    for (const item of JSON.parse(data)) {
      if (item.time !== undefined) total += 1, arrived.push(item);
      else if (item.note) $("#notes").children.length < MAX_NOTES && $("#notes").append(element("p", { textContent: item.note }));
      else if ($("#gaps").children.length < MAX_GAPS) $("#gaps").append(element("p", { className: "note warning", textContent: `Lines are missing. ${item.gap}` }));
    }
    if (arrived.length > 2 * MAX_LINES) arrived = newest(arrived);
    drawSoon();
  }

  function showAbsent(data) {
    const nodes = JSON.parse(data);
    const textContent = `The lines of tasks on these nodes are missing, because they are away: ${nodes.join(", ")}.`;
    Object.assign($("#absent"), { hidden: nodes.length === 0, textContent });
  }

  function clear() {
    [lines, arrived, total] = [[], [], 0];
    clearTimeout(timer);
    list.replaceChildren();
    $("#gaps").replaceChildren();
    $("#notes").replaceChildren();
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
  list.addEventListener("scroll", drawSoon);
  let typing;
  form.addEventListener("submit", (event) => event.preventDefault());
  form.addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(reopen, TYPING_MS);
  });
})();
