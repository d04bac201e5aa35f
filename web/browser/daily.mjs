// Does the daily work in a browser alone, on an empty lab of two nodes that has the image busybox. The command line only
// checks what the dashboard has claimed. The test `monitoring::dashboard` runs it, with the address and the work tree of
// a private repository, and a directory for backups, as further arguments.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { DEADLINE_MS, lab, serve, skep } from "./harness.mjs";
import { HOSTILE, browser, expectRefusals, inspectAll, open, press, see, step } from "./steps.mjs";

const [repository, login, workTree, backups] = process.argv.slice(4);
const COMPOSE = `services:
  web:
    build: .
    init: true
    command: [sh, -c, 'echo $$(cat /built) $$GREETING $$PASSWORD > /www/index.html; exec httpd -f -h /www']
    environment: { GREETING: hello, PASSWORD: "\${PASSWORD}" }
    ports: ["8080:80"]
    deploy: { update_config: { monitor: 1s } }
  db:
    image: busybox
    init: true
    command: sleep 1d
    volumes: [data:/data]
    deploy: { update_config: { monitor: 1s }, placement: { preferences: [{ spread: node.id }] } }
  report:
    image: busybox
    command: "true"
    deploy: { mode: replicated-job, labels: { skep.schedule: "0 3 1 1 *" } }
volumes: { data: }
`;
const PASTED = `services:
  app:
    image: busybox
    init: true
    command: sleep 1d
    env_file: app.env
    secrets: [key]
    configs: [motd]
    deploy: { update_config: { monitor: 1s } }
secrets: { key: { file: key.txt } }
configs: { motd: { content: "welcome \${WHO}" } }
`;
const dockerfile = (version) => `FROM busybox\nRUN mkdir /www && echo ${version} > /built && printf '\\033[32mcompiled ${version}\\033[0m\\n'\n`;

function commit(message, files) {
  for (const [path, text] of Object.entries(files)) writeFileSync(`${workTree}/${path}`, text);
  const git = (...words) => execFileSync("git", ["-c", "user.name=Ada", "-c", "user.email=ada@example.com", ...words], { cwd: workTree });
  git("add", "--all");
  git("commit", "--quiet", "--message", message);
}

/** Waits until a value is as expected. */
async function eventually(read, expected) {
  const deadline = Date.now() + DEADLINE_MS;
  let found;
  while ((found = await read().catch(String)) !== expected && Date.now() < deadline) await sleep(200);
  assert.equal(found, expected);
}

const served = (expected) => eventually(async () => (await (await fetch("http://192.168.77.1:8080", { headers: { connection: "close" } })).text()).trim(), expected);
const field = (page, name) => page.getByRole("textbox", { name, exact: true });
const follow = (page, name) => page.locator("main").getByRole("link", { name, exact: true }).first().click();
const outcome = (page, text) => see(page, new RegExp(`^${text}$`), ".title");

/** The error that a field refers to. */
async function errorOf(page, name) {
  const id = await field(page, name).and(page.locator("[aria-invalid]")).getAttribute("aria-describedby");
  expectRefusals();
  return page.locator(`#${id.split(" ")[0]}`).innerText();
}

async function review(page, within = "main") {
  await press(page, "Review", within);
  await page.locator(`${within} button.primary:enabled`).waitFor();
}

async function reviewAndDeploy(page, revision, within = "main") {
  await review(page, within);
  await press(page, "Deploy", within);
  await page.waitForURL(new RegExp(`/revisions/${revision}$`));
}

async function deployNewestCommit(page, button) {
  await page.goto("/stacks/shop");
  await press(page, button);
  await press(page, "Deploy", "#action");
  await press(page, "Close", "#action");
}

async function runCommand(page, command) {
  await page.goto("/services/shop_db");
  await press(page, "Run a command");
  await field(page, "Command").fill(command);
  await press(page, "Run", "#action");
  await page.waitForURL(/operations/);
}

const { url, server } = await serve({ WHO: "the process of the dashboard" });
const page = await open(url);

await step("a repository shows its errors and its plan before anything is stored", async () => {
  commit("Add the shop", { "compose.yaml": COMPOSE.replace("ports:", "prots:"), Dockerfile: dockerfile("v1") });
  await follow(page, "Deploy");
  await follow(page, "Git repository");
  await review(page);
  assert.match(await errorOf(page, "Repository"), /required/);
  await field(page, "Name of the stack").fill("shop");
  await field(page, "Repository").fill(repository);
  await review(page);
  assert.match(await errorOf(page, "Access token"), /401/);
  await field(page, "Access token").fill(login);
  await review(page);
  assert.match(await errorOf(page, "Compose file or its directory"), /^compose\.yaml, line 7: .*did you mean "ports"/);
  commit("Mount the host", { "compose.yaml": COMPOSE.replace("data:/data", "/etc:/data") });
  await field(page, ".env").fill("PASSWORD=first");
  await review(page);
  assert.match(await errorOf(page, "Compose file or its directory"), /shop_db.*bind|bind.*admin/);
  commit(`Open the shop ${HOSTILE}`, { "compose.yaml": COMPOSE });
  await field(page, ".env").fill("");
  await review(page);
  assert.match(await errorOf(page, ".env"), /PASSWORD/);
  await field(page, ".env").fill("PASSWORD=first");
  await review(page);
  await see(page, "shop_web", ".plan");
  await see(page, "skep grant add shop --port 8080 && skep stack follow shop", ".plan");
  await inspectAll(page, "git-plan");
  assert.equal((await skep("stack ls --format {{.Name}}")) + (await skep("secret ls --quiet")), "");
});

await step("its commit is built and deployed", async () => {
  await press(page, "Deploy");
  await page.waitForURL("/stacks/shop");
  await page.locator("#revision-1 .badge.good").waitFor();
  await served("v1 hello first");
  assert.match(await page.locator("#revision-1").innerText(), /Open the shop.*deployed.*Ada.*\d+s/s);
  await page.locator("#revision-1 a").click();
  await see(page, "compiled v1", "#section-Build-log .in-green");
  await inspectAll(page, "revision");
});

await step("a variable is changed with the keyboard, not overwritten by a colleague, and survives the next commit", async () => {
  const colleague = await page.context().newPage();
  for (const tab of [colleague, page]) {
    await tab.goto("/stacks/shop/settings");
    await tab.getByRole("row", { name: "GREETING" }).getByRole("button", { name: "Change" }).press("Enter");
    await field(tab, "Value").waitFor();
  }
  await page.keyboard.press("Control+a");
  await page.keyboard.type("good day");
  await see(page, "skep stack set --env GREETING='good day' --service shop_web shop", "#action");
  for (const key of ["Tab", "Tab", "Tab", "Enter"]) await page.keyboard.press(key);
  await see(page, "GREETING=good day", "#action ins");
  await inspectAll(page, "variable");
  for (const key of ["Tab", "Tab", "Enter"]) await page.keyboard.press(key);
  await page.waitForURL("/stacks/shop/revisions/2");
  await field(colleague, "Value").fill("hi");
  await review(colleague, "#action");
  await see(colleague, /has changed since/, "#action [role=alert]");
  await colleague.close();
  expectRefusals();
  await outcome(page, "deployed");
  await served("v1 good day first");
  commit("Second version", { Dockerfile: dockerfile("v2") });
  await deployNewestCommit(page, "Deploy now");
  await page.locator("#revision-3 .badge.good").waitFor();
  await served("v2 good day first");
  await follow(page, "Variables and secrets");
  await see(page, "override", "#section-Variables");
  await inspectAll(page, "settings");
});

await step("a commit that does not build shows its log, and one that fails is rolled back", async () => {
  commit("Break the build", { Dockerfile: "FROM busybox\nRUN echo missing semicolon; exit 3\n" });
  await deployNewestCommit(page, "Deploy now");
  await see(page, /^missing semicolon$/m, ".console");
  await see(page, "exited with code 3", "#section-Git-sync");
  await inspectAll(page, "build-failed");
  commit("Break the start", { Dockerfile: "FROM busybox\n" });
  await deployNewestCommit(page, "Retry");
  await see(page, "failed, rolled back", "#revision-4");
  await see(page, "restored", "#revision-5");
  assert.equal(await page.locator("#revision-4, #revision-5").locator(".good, button").count(), 0);
  await served("v2 good day first");
  await inspectAll(page, "stack");
  await page.goto("/services/shop_web");
  await see(page, "failed", "#revision-4 summary");
  assert.equal(await page.locator("#revision-4").locator(".good, button").count(), 0);
});

await step("a rollback pauses Git sync until it is resumed", async () => {
  await page.goto("/stacks/shop");
  await press(page, "Roll back to this", "#revision-2");
  await see(page, "pauses Git sync", "#action");
  await press(page, "Roll back", "#action");
  await outcome(page, "deployed");
  await served("v1 good day first");
  await follow(page, "Go to the stack");
  await see(page, "paused", "#section-Git-sync");
  commit("Fix the start", { Dockerfile: dockerfile("v3") });
  await press(page, "Resume");
  await press(page, "Resume", "#action");
  await press(page, "Close", "#action");
  await page.locator("#revision-7 .badge.good").waitFor();
  await served("v3 good day first");
  await press(page, "Pause");
  await press(page, "Pause", "#action");
  await see(page, "paused", "#section-Git-sync");
  await page.goto("/deploy/git?stack=shop");
  assert.doesNotMatch(await page.content(), new RegExp(`=first|${login}`));
  await field(page, ".env").fill("PASSWORD=second");
  await review(page);
  await see(page, "resumes", ".plan");
  await press(page, "Deploy");
  await page.locator("#revision-8 .badge.good").waitFor();
  await served("v3 good day second");
  assert.deepEqual((await skep("secret ls --format {{.Name}}")).split("\n").sort(), ["follow-shop-env-2", "follow-shop-token-1"]);
});

await step("a reset deploys the value of the repository", async () => {
  await page.goto("/stacks/shop/settings");
  assert.doesNotMatch(await page.locator("#section-Variables").innerText(), /second/);
  await press(page, "Reset");
  await reviewAndDeploy(page, 9, "#action");
  await served("v3 hello second");
});

await step("a job and a command run", async () => {
  await page.goto("/services/shop_report");
  await press(page, "Run now");
  await press(page, "Run", "#action");
  await see(page, "succeeded", "#section-Runs");
  await runCommand(page, "sh -c 'echo good > /data/rows; printf written; exit 4'");
  await outcome(page, "failed");
  await see(page, "exited with code 4");
  await see(page, "written", ".console");
  await inspectAll(page, "command");
  await runCommand(page, "sleep 1d");
  await see(page, /^Running$/);
  await press(page, "Stop");
  await press(page, "Stop", "#action");
  await outcome(page, "stopped");
});

await step("a backup is restored, also after its tab was closed", async () => {
  await page.goto("/data");
  await press(page, "Scheduled backups");
  await field(page, "Repository").fill(backups);
  await field(page, "Password and credentials").fill("RESTIC_PASSWORD=sesame");
  await field(page, "Schedule").fill("often");
  await press(page, "Save", "#action");
  await errorOf(page, "Schedule");
  await field(page, "Schedule").fill("0 3 1 1 *");
  await press(page, "Save", "#action");
  await press(page, "Close", "#action");
  await see(page, /^backup · /, "#volume-shop_data");
  await skep("exec shop_db sh -c", "echo damaged > /data/rows");
  for (const into of ["a new volume", "in place of"]) {
    const tab = await page.context().newPage();
    await tab.goto("/data");
    await press(tab, "Restore", "#volume-shop_data");
    await tab.getByLabel(into).check();
    await review(tab, "#action");
    await see(tab, "skep backup restore", ".plan");
    await inspectAll(tab, "restore");
    await Promise.all([tab.waitForResponse(/action=restore/), press(tab, "Restore", "#action")]);
    await tab.close();
  }
  await eventually(() => skep("exec shop_db cat /data/rows"), "good");
  await see(page, "succeeded", "#section-Your-backups-and-restores");
  await page.locator("#volume-shop_data-restored").waitFor();
  await see(page, "ready", "#volume-shop_data");
  await inspectAll(page, "data");
  await press(page, "Remove", "#volume-shop_data");
  await field(page, "Name of the volume").fill((await page.locator("#action h2").innerText()).split(" ")[1]);
  await press(page, "Remove", "#action");
  await press(page, "Close", "#action");
  await page.getByText("earlier copy").waitFor({ state: "detached" });
});

await step("pasted files show errors at their line, and are edited", async () => {
  await page.goto("/deploy");
  await field(page, "Name of the stack").fill("shop");
  await page.getByLabel("Upload compose.yaml").setInputFiles({ name: "a.yml", mimeType: "text/yaml", buffer: Buffer.from(PASTED.replace("app.env", "/etc/passwd")) });
  await see(page, "11", ".gutter");
  await review(page);
  assert.match(await errorOf(page, "Name of the stack"), /already/);
  await field(page, "Name of the stack").fill("notes");
  await review(page);
  assert.match(await errorOf(page, "compose.yaml"), /reads no files/);
  await field(page, "compose.yaml").fill(PASTED.replace("init: true", "init: maybe"));
  await review(page);
  assert.match(await errorOf(page, "compose.yaml"), /^Line 4: /);
  await inspectAll(page, "editor");
  await field(page, "compose.yaml").fill(PASTED);
  await review(page);
  await field(page, "app.env").fill("MODE=fast");
  await review(page);
  await page.getByLabel("Upload Secret notes_key").setInputFiles({ name: "key", mimeType: "text/plain", buffer: Buffer.from("hunter2\r\n") });
  await see(page, "2", ".field:has([name='secret:notes_key']) .gutter");
  await review(page);
  await see(page, "The variable WHO is not set", ".plan");
  await field(page, ".env").fill("WHO=all");
  await reviewAndDeploy(page, 1);
  await outcome(page, "deployed");
  const colleague = await page.context().newPage();
  for (const tab of [colleague, page]) await tab.goto("/deploy?stack=notes");
  assert.doesNotMatch(await page.content(), /hunter2/);
  await field(page, "app.env").fill("MODE=safe");
  await reviewAndDeploy(page, 2);
  await field(colleague, "app.env").fill("MODE=slow");
  await review(colleague);
  await see(colleague, /Another user has changed/, "[role=alert]");
  await colleague.close();
  expectRefusals();
  await outcome(page, "deployed");
  const inTask = () => skep("exec notes_app sh -c", "echo $MODE $(cat /run/secrets/key) $(cat /motd)");
  await eventually(inTask, "safe hunter2\r welcome all");
  for (const [revision, section, name, content] of [[3, "Secrets", "New content", "swordfish"], [4, "Configs", "Content", "closed"]]) {
    await page.goto("/stacks/notes/settings");
    await press(page, "Change", `#section-${section}`);
    assert.equal(await field(page, name).inputValue(), section === "Secrets" ? "" : "welcome all");
    await field(page, name).fill(content);
    await reviewAndDeploy(page, revision, "#action");
    await outcome(page, "deployed");
  }
  await eventually(inTask, "safe swordfish closed");
});

await step("a token with the role view can do none of this", async () => {
  await page.goto("/tokens");
  await press(page, "Create a token");
  await field(page, "Name").fill("two words");
  await press(page, "Create", "#action");
  await errorOf(page, "Name");
  await field(page, "Name").fill("reader");
  await inspectAll(page, "token");
  await press(page, "Create", "#action");
  const token = await page.locator("#token").innerText();
  await press(page, "Close", "#action");
  await skep("ui --publish page.test");
  const reader = await open("https://page.test/", { ignoreHTTPSErrors: true });
  await reader.getByLabel("Token").fill(token);
  await press(reader, "Log in");
  await see(reader, "token:reader");
  for (const path of ["/", "/stacks/shop", "/stacks/notes", "/stacks/shop/revisions/2", "/services/shop_report", "/data", "/deploy?stack=notes", "/deploy/git?stack=shop", "/tokens", "/stacks/shop/settings"]) {
    await reader.goto(path);
    assert.equal(await reader.locator("main").locator("button, textarea, a.primary").filter({ visible: true }).count(), 0, path);
    assert.doesNotMatch(await reader.content(), /good day|=second|MODE=safe|compiled v/, path);
  }
  const state = async () => (await Promise.all(["stack history shop --format {{.Revision}}", "stack ls --format {{.Name}}{{.Revision}}", "secret ls --quiet", "token ls --format {{.Name}}", "volume ls --all --quiet", "service ls --quiet"].map((line) => skep(line)))).join();
  // What the administrator's forms would send, with the fingerprints that the reader's own dialogs have.
  const post = async ([address, fields]) => {
    const dialog = new DOMParser().parseFromString(await (await fetch(address)).text(), "text/html");
    const body = new URLSearchParams([...new FormData(dialog.forms[0]), ...Object.entries(fields)]);
    return (await fetch(address, { method: "POST", body })).status;
  };
  const [before, node] = [await state(), (await skep("service ps shop_db --format {{.Node}}")).split("\n")[0]];
  const nodeId = await skep(`node inspect ${node} --format {{.ID}}`);
  for (const [address, fields] of [
    ["/action/compose", { stack: "new", "file:compose.yaml": "services: {a: {image: busybox}}" }],
    ["/action/git", { stack: "new", url: repository, token: login }],
    ["/action?action=variable&stack=shop&edit=change&name=GREETING&offered=shop_web", { value: "x" }],
    ["/action?action=stack-file&stack=notes&edit=change&kind=secret&name=notes_key", { content: "x" }],
    ["/action?action=file&kind=secret", { name: "new", content: "x" }],
    ["/action?action=roll-back-stack&stack=shop", { seen: "1" }],
    ["/action?action=pause&stack=shop", {}],
    ["/action?action=resume&stack=shop", {}],
    ["/action?action=remove-stack&stack=shop", { confirmation: "shop" }],
    ["/action?action=scale&service=shop_web", { replicas: "0" }],
    ["/action?action=run-job&service=shop_report", {}],
    ["/action?action=run-command&service=shop_db", { command: "true" }],
    ["/action?action=schedule-backups", {}],
    [`/action?action=back-up&volume=shop_data&node=${nodeId}`, {}],
    [`/action?action=restore&volume=shop_data&node=${nodeId}`, { snapshot: "0", into: "same" }],
    ["/action?action=recover&volume=shop_data", { node: nodeId, seen: "1" }],
    ["/action?action=create-token", { name: "new" }],
    ["/action?action=revoke-token&name=reader", {}],
  ]) {
    assert.equal(await reader.evaluate(post, [address, fields]), 403, address);
  }
  assert.equal(await state(), before);
  await press(page, "Revoke");
  await press(page, "Revoke", "#action");
  await reader.waitForURL(/login/);
  await reader.close();
  expectRefusals();
});

await step("a lost volume is one row, and is recovered", async () => {
  if (!(await skep("service ps shop_db --filter desired-state=running --format {{.Node}}")).includes("n2")) await skep("volume move shop_data n2");
  await page.goto("/data");
  await press(page, "Back up", "#volume-shop_data");
  await press(page, "Back up", "#action");
  await outcome(page, "succeeded");
  await lab("kill", "n2");
  await page.goto("/data");
  await see(page, /primary on n2.*unavailable/, "#volume-shop_data");
  await press(page, "Recover", "#volume-shop_data");
  assert.equal(await page.getByRole("button", { name: "Back up", exact: true, includeHidden: true }).count(), 0);
  await see(page, "continues on node n1", "#action");
  await press(page, "Recover", "#action");
  await see(page, "has begun", "#action");
  await page.close();
  await eventually(() => skep("exec shop_db cat /data/rows"), "good");
});

await step("the secrets of a repository are removed with its stack", async () => {
  const tab = await page.context().newPage();
  await tab.goto("/stacks/shop");
  await press(tab, "Remove");
  await field(tab, "Name of the stack").fill("shop");
  await press(tab, "Remove", "#action");
  await tab.waitForURL("/");
  assert.doesNotMatch(await skep("secret ls --format {{.Name}}"), /follow-shop/);
});

server.kill();
await browser.close();
