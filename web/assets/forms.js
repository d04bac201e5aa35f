// The dialogs of actions and the forms on screens. `web/src/form.rs` describes the answers of the server.
"use strict";

(() => {
  // The server may wait two minutes for a repository.
  const DIALOG_MS = 130_000;
  // A dialog that is ready in this time appears without a placeholder.
  const PLACEHOLDER_MS = 400;
  const MAX_UPLOAD_BYTES = 500 * 1024;
  const dialog = $("#action");

  const element = (name, properties) => Object.assign(document.createElement(name), properties);
  const quote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  const controlOf = (form, name) => [...form.elements].find((control) => control.name === name);

  // Checkboxes with one name become one value with commas.
  function values(form) {
    const all = new URLSearchParams();
    for (const [name, value] of new FormData(form)) all.set(name, all.has(name) ? `${all.get(name)},${value}` : value);
    // A text area changes line ends, and a secret has to keep its bytes.
    for (const { name, uploaded } of form.querySelectorAll("textarea")) if (uploaded !== undefined) all.set(name, uploaded);
    return all;
  }

  // Updates all that follows from the fields: the command, the line numbers, and the parts that depend on a choice.
  function show(form) {
    const given = values(form);
    for (const part of form.querySelectorAll("var")) {
      const { field, prefix, verbatim } = part.dataset;
      const value = given.get(field);
      if (value) part.textContent = (prefix ?? "") + (verbatim === undefined ? quote(value) : value);
      else part.textContent = prefix || controlOf(form, field)?.matches("textarea:not([required])") ? "" : field.toUpperCase();
    }
    for (const part of form.querySelectorAll("[data-if]")) {
      const [name, value] = part.dataset.if.split("=");
      part.hidden = given.get(name) !== value;
    }
    for (const code of form.querySelectorAll(".code")) numberLines(code);
  }

  function numberLines(code) {
    const [gutter, text] = code.children;
    const count = text.value.split("\n").length;
    while (gutter.children.length > count) gutter.lastChild.remove();
    while (gutter.children.length < count) gutter.append(element("div", { textContent: gutter.children.length + 1 }));
    gutter.scrollTop = text.scrollTop;
  }

  function clearErrors(form) {
    for (const error of form.querySelectorAll(".field-error")) error.remove();
    for (const line of form.querySelectorAll(".gutter .bad")) line.className = "";
    for (const control of form.querySelectorAll("[aria-invalid]")) {
      control.removeAttribute("aria-invalid");
      control.removeAttribute("aria-describedby");
    }
  }

  // Moves each error beside its field, and the focus to the first one. An error without a field stays where it is.
  function placeErrors(form) {
    let isFirst = true;
    for (const [index, error] of [...form.querySelectorAll(".outcome .field-error")].entries()) {
      const control = controlOf(form, error.dataset.for);
      const field = control?.closest(".field");
      if (!field || !control.checkVisibility()) continue;
      error.id = `field-error-${index}`;
      field.append(error);
      control.setAttribute("aria-invalid", "true");
      control.setAttribute("aria-describedby", `${control.getAttribute("aria-describedby") ?? ""} ${error.id}`.trim());
      const line = Number(error.dataset.line);
      $(".gutter", field)?.children[line - 1]?.classList.add("bad");
      if (isFirst) {
        error.scrollIntoView({ block: "nearest" });
        goToLine(control, line);
      }
      isFirst = false;
    }
    return !isFirst;
  }

  function goToLine(control, line) {
    control.focus();
    if (!line) return;
    const lines = control.value.split("\n");
    const end = lines.slice(0, line).join("\n").length;
    control.setSelectionRange(end, end);
    control.scrollTop = (control.scrollHeight / lines.length) * line - control.clientHeight / 2;
  }

  function showErrors(form, errors) {
    clearErrors(form);
    const nodes = errors.map(([name, textContent]) => {
      const error = element("p", { className: "field-error", role: "alert", textContent });
      error.dataset.for = name;
      return error;
    });
    $(".outcome", form).replaceChildren(...nodes);
    placeErrors(form);
  }

  // A plan applies only to the values from which it was made.
  function dropPlan(form) {
    $(".plan", form)?.remove();
    const submit = $(".primary", form);
    submit.textContent = submit.dataset.verb;
    form.dataset.edits = Number(form.dataset.edits ?? 0) + 1;
  }

  async function send(form) {
    const missing = [...form.querySelectorAll("[required]")].filter((control) => !control.value.trim());
    if (missing.length > 0) return showErrors(form, missing.map(({ name }) => [name, "This field is required."]));
    const [submit, outcome, edits] = [$(".primary", form), $(".outcome", form), form.dataset.edits];
    const request = { method: "POST", body: values(form) };
    submit.disabled = true;
    const [isOk, ...nodes] = await skep.fragment(form.dataset.post, request, "The connection is lost. The change may have been made.");
    submit.disabled = false;
    clearErrors(form);
    outcome.replaceChildren(...nodes);
    skep.localiseTimes(outcome);
    for (const added of outcome.querySelectorAll("[data-new-field]")) {
      added.remove();
      if (!controlOf(form, $("textarea", added).name)) $(".added", form).append(added.firstChild);
    }
    show(form);
    const [plan, next] = [$("[data-confirm]", outcome), $("[data-next]", outcome)];
    submit.textContent = plan?.dataset.confirm ?? submit.dataset.verb;
    if (isOk && !plan) delete form.dataset.edits;
    if (next) return location.assign(next.href);
    if (plan && edits !== form.dataset.edits) return dropPlan(form);
    if (isOk && !plan) finish(form);
    else if (!placeErrors(form)) outcome.focus();
  }

  function finish(form) {
    const close = $("[data-close]", form);
    skep.refresh();
    if (!close) return $(".outcome", form).focus();
    for (const done of form.querySelectorAll(".primary, .fields")) done.remove();
    close.textContent = "Close";
    close.focus();
  }

  function showMessage(...nodes) {
    const form = element("form", { method: "dialog" });
    form.append(...nodes, element("button", { textContent: "Close" }));
    dialog.replaceChildren(form);
    if (!dialog.open) dialog.showModal();
  }

  let asking;

  async function ask(url) {
    asking?.abort();
    const { signal } = (asking = new AbortController());
    const placeholder = setTimeout(() => signal.aborted || showMessage(element("p", { role: "status", textContent: "Loading…" })), PLACEHOLDER_MS);
    const options = { signal: AbortSignal.any([signal, AbortSignal.timeout(DIALOG_MS)]) };
    const [isOk, ...nodes] = await skep.fragment(url, options, "The connection is lost.");
    clearTimeout(placeholder);
    if (signal.aborted) return;
    if (!isOk) return showMessage(...nodes);
    dialog.replaceChildren(...nodes);
    skep.localiseTimes(dialog);
    show($("form", dialog));
    if (!dialog.open) dialog.showModal();
    $("textarea, select, input:not([type=hidden], [type=file]), [data-close]", dialog).focus();
  }

  async function upload(picker) {
    const [[file], text] = [picker.files, $("textarea", picker.closest(".field"))];
    if (!file) return;
    try {
      if (file.size > MAX_UPLOAD_BYTES) return showErrors(text.form, [[text.name, `${file.name} is larger than 500 KiB.`]]);
      const content = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(await file.arrayBuffer());
      text.value = content;
      text.dispatchEvent(new Event("input", { bubbles: true }));
      text.uploaded = content;
    } catch {
      showErrors(text.form, [[text.name, `${file.name} is not a text file. Use the command line for it.`]]);
    } finally {
      picker.value = "";
    }
  }

  const formOf = (event) => event.target.closest?.("form[data-post]");

  document.addEventListener("click", (event) => {
    const url = event.target.closest("[data-action]")?.dataset.action;
    const error = event.target.closest(".field .field-error[data-line]");
    if (url) ask(url);
    else if (error) goToLine(controlOf(formOf(event), error.dataset.for), Number(error.dataset.line));
  });
  document.addEventListener("submit", (event) => {
    if (!formOf(event)) return;
    event.preventDefault();
    send(event.target);
  });
  document.addEventListener("input", (event) => {
    const form = formOf(event);
    if (!form) return;
    delete event.target.uploaded;
    dropPlan(form);
    show(form);
  });
  document.addEventListener("change", (event) => event.target.type === "file" && upload(event.target));
  document.addEventListener("scroll", ({ target }) => target.matches?.(".code textarea") && numberLines(target.parentNode), true);
  // A Compose file that is not deployed yet is nowhere else.
  addEventListener("beforeunload", (event) => $(".editor > form[data-edits]") && event.preventDefault());
  // A new token or a secret must not stay in the document.
  dialog.addEventListener("close", () => {
    if (dialog.open) return;
    if ($("[role=status]", dialog)) asking?.abort();
    dialog.replaceChildren();
  });
  for (const form of document.querySelectorAll("form[data-post]")) show(form);
})();
