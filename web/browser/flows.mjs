// Uses the dashboard as a person does, on a lab of three managers that has the images whoami and busybox.
// The test `monitoring::dashboard` runs it.
import assert from "node:assert/strict";
import { request } from "node:http";
import { deploy, lab, serve, skep } from "./harness.mjs";
import { HOSTILE, browser, expectRefusals, inspect, inspectAll, open, press, see, step } from "./steps.mjs";

const status = (url, options) => new Promise((done, fail) => request(url, options, (answer) => done(answer.resume().statusCode)).on("error", fail).end());

const { url, server } = await serve();
const { origin } = new URL(url);
const page = await open(url);

await step("the login is valid once, and other sites are refused", async () => {
  await see(page, "Nothing runs yet");
  const [{ name, value, httpOnly, sameSite }] = await page.context().cookies();
  assert.deepEqual([httpOnly, sameSite], [true, "Strict"]);
  const cookie = `${name}=${value}`;
  for (const [expected, address, options] of [
    [400, `${origin}/logs?range=never`, { headers: { cookie } }],
    [401, url, {}],
    [401, `${origin}/changes`, {}],
    [421, origin, { headers: { cookie, host: "rebound.test" } }],
    [403, `${origin}/action?action=restart&service=web`, { method: "POST", headers: { cookie, origin: "http://127.0.0.1:1" } }],
    [403, `${origin}/shell/x/socket`, { headers: { cookie, origin: "http://other.test", connection: "upgrade", upgrade: "websocket" } }],
  ]) {
    assert.equal(await status(address, options), expected, address);
  }
});

await step("a deployment is seen without reloading", async () => {
  await Promise.all([deploy("2.4.0"), see(page, "revision 1", "#section-In-progress")]);
  await see(page, "9/9", "#stack-shop");
  await see(page, "Everything is healthy");
  await see(page, "Errors", "#section-Stacks thead");
  await see(page, "Quorum tolerates 1 manager failure");
});

await step("a rollback shows its plan, and happens", async () => {
  await page.keyboard.press("/");
  await page.keyboard.type("shop");
  await page.keyboard.press("Enter");
  await page.waitForURL("/stacks/shop");
  await deploy("2.5.0", "--note", HOSTILE);
  await page.locator("#revision-2").getByRole("link", { name: HOSTILE }).click();
  await see(page, "RELEASE=2.5.0", "#section-Changes");
  await inspect(page);
  await page.getByRole("link", { name: "Go to the stack" }).click();
  await page.locator(".diagram").waitFor();
  assert.equal(await page.locator(".diagram .arrow").count(), 8);
  await press(page, "Roll back");
  await see(page, "The stack rolls back to revision 1", "#action");
  await see(page, "RELEASE=2.4.0", "#action ins");
  await see(page, "skep stack rollback shop", "#action");
  await inspect(page);
  await skep("service update --detach --env-add HOTFIX=1 shop_web");
  await press(page, "Roll back", "#action");
  await see(page, /has changed since/, "#action [role=alert]");
  expectRefusals();
  await page.keyboard.press("Escape");
  await press(page, "Roll back");
  await see(page, "HOTFIX", "#action del");
  await press(page, "Roll back", "#action");
  await page.waitForURL("/stacks/shop/revisions/3");
  await page.locator(".title .badge.good").waitFor();
  assert.match(await skep("service inspect shop_web --format {{.Spec.TaskTemplate.ContainerSpec.Env}}"), /RELEASE=2\.4\.0/);
});

await step("logs are searched across a restart, and stay text", async () => {
  const script = `echo '${HOSTILE}'; printf '\\033[2Jneedle %s\\n' "$HOSTNAME"; printf '\\033[31mhay\\033[0m\\n'; exec sleep 9999`;
  await skep("service create --name tools --stop-grace-period 0s --constraint node.hostname==n2 --detach busybox sh -c", script);
  await page.goto("/logs?of=service/tools");
  await see(page, HOSTILE, "#lines");
  await see(page, "hay", "#lines .in-red");
  await page.getByRole("searchbox", { name: "Search the lines" }).fill("NEEDLE");
  await see(page, /^1 line\./, "#count");
  await page.getByLabel("Lines around each match").selectOption("3");
  await see(page, "hay", "#lines .context");
  await inspectAll(page, "logs");
  await page.getByLabel("Lines around each match").selectOption("0");
  await see(page, /^1 line\./, "#count");
  await skep("service update --force --detach tools");
  await see(page, /^2 lines\./, "#count");
  await see(page, /^needle \w+$/, "#lines");
  await inspect(page);
  const [download] = await Promise.all([page.waitForEvent("download"), page.locator("#download").click()]);
  assert.match((await (await download.createReadStream()).toArray()).join(""), /^(\S+ tools\.1 \S*needle \w+\n){2}tools: the log begins at .*\n$/);
});

await step("a log with 2,000 lines a second pauses for its reader", async () => {
  await skep("service create --name loud --stop-grace-period 0s --detach busybox sh -c", "while seq 200; do usleep 100000; done");
  await page.goto("/logs?of=service/loud");
  await see(page, /^The newest 2000 of \d+ lines/, "#count");
  await page.locator("#lines").evaluate((list) => list.scrollTo(0, 0));
  await see(page, /^Paused/, "#count");
  await page.getByRole("searchbox", { name: "Search the lines" }).fill("177");
  await page.locator("#lines > div:first-child mark").waitFor();
  await skep("service rm loud");
});

await step("a shell runs on another node", async () => {
  await page.goto("/services/tools");
  await page.getByRole("link", { name: "Shell" }).click();
  await see(page, "#", ".xterm-rows");
  await page.keyboard.type("echo $((6 * 7))x\n");
  await see(page, "42x", ".xterm-rows");
  await inspect(page);
  await page.keyboard.type("exit 3\n");
  await see(page, "exit code 3", "#connection");
  // A shell ends with its tab.
  await page.reload();
  await see(page, "#", ".xterm-rows");
  await page.keyboard.type("echo $$ > /pid; echo $((2 * 4))y; cat\n");
  await see(page, "8y", ".xterm-rows");
  await page.goto("/");
  await skep("exec tools sh -c", "while [ -e /proc/$(cat /pid) ]; do sleep 0.1; done");
});

await step("a label stays text, and a drain has a preview", async () => {
  await page.goto("/nodes/n2");
  await see(page, /expires in \d+ days/, "#section-Machine");
  await press(page, "Add a label");
  await page.getByRole("textbox", { name: "Label" }).fill(`note=${HOSTILE}`);
  await see(page, `skep node update --label-add 'note=${HOSTILE}' n2`, "#action");
  await press(page, "Add", "#action");
  await see(page, HOSTILE, "#section-Labels");
  await press(page, "Close", "#action");
  await press(page, "Drain");
  await see(page, "tools.1 stays down", "#action");
  await press(page, "Cancel", "#action");
  await inspect(page);
});

await step("the role view sees no values under a host name, and a revoked token is logged out", async () => {
  const token = (await skep("token create reader --role view")).match(/\S{40,}/)[0];
  await skep("ui --publish page.test");
  const reader = await open("https://page.test/services/shop_web", { ignoreHTTPSErrors: true });
  await inspect(reader);
  await reader.getByLabel("Token").fill(token);
  await press(reader, "Log in");
  await see(reader, "token:reader");
  await see(reader, "shop_web", "h1");
  await see(reader, "Revision 2.1", "#section-Revisions");
  assert.doesNotMatch(await reader.content(), /2\.4\.0/, "the values of variables are hidden");
  await reader.goto("/activity");
  await reader.goto("/nodes/n1");
  assert.doesNotMatch(await skep("audit"), /token:reader/, "looking at screens causes no refusal");
  await reader.goto("/logs?of=stack/shop");
  await see(reader, /logs/, "#gaps");
  await reader.goto("/services/shop_web");
  await skep("token rm reader");
  await reader.waitForURL(/login/);
  await reader.close();
  expectRefusals();
});

await step("a killed node is seen without reloading", async () => {
  await page.goto("/network");
  await see(page, "6 direct", ".summary");
  await page.goto("/");
  await lab("kill", "n3");
  await see(page, /n3 is (down|disconnected)/, "#conditions");
  await see(page, "Quorum at risk: 2 of 3 managers reachable");
  await page.goto("/logs?of=stack/shop");
  await see(page, "away: n3", "#absent");
  await page.goto("/nodes");
  await see(page, /metrics are incomplete: .*n3/);
  await page.goto("/network");
  await see(page, "4 broken", ".summary");
  assert.deepEqual(await page.locator(".map line").evaluateAll((lines) => lines.map((line) => line.classList[0])), ["good", "bad", "bad"]);
});

await step("each screen is accessible, on a desktop by day and on a phone at night", async () => {
  for (const path of ["/", "/services", "/stacks/shop", "/services/shop_web", "/nodes", "/network", "/traffic", "/data", "/activity?object=tools"]) {
    await page.goto(path);
    await inspectAll(page, `broken${path.replaceAll(/\W/g, "-")}`);
  }
});

server.kill();
await see(page, /The connection is lost\. What you see is from/, "#connection");
await browser.close();
