// The console in Chromium, used as a person would: by what is on the page, with mouse and keyboard.
// PROMETHEUS is that program; console-support.mjs describes the other variables.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { createHash, createSign, createPublicKey } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { createServer as createSecureServer, get } from "node:https";
import { dirname, join } from "node:path";
import { api, apiServer, browser, card, certify, check, errors, eventually, folder, kubectl, link, open, pause, press, run, visit } from "./console-support.mjs";

const POD = (name, command) => ({
  apiVersion: "v1",
  kind: "Pod",
  metadata: { name, namespace: "console", labels: { app: name }, annotations: { note: `<img src=x onerror="document.title='broken into'">` } },
  spec: { terminationGracePeriodSeconds: 0, containers: [{ name: "c", image: "keelson.dev/web:1", command: ["sh", "-c", command] }] },
});
kubectl("create namespace console");
kubectl("create -f -", JSON.stringify(POD("talk", "i=0; while :; do i=$((i+1)); echo \"$(printf '\\033[31m')line $i <b>bold</b>\"; sleep 0.3; done")));
kubectl("create -f -", JSON.stringify(POD("crash", "echo the disk is gone; exit 3")));
kubectl("create deployment web --image=keelson.dev/web:1 --replicas=2 -n console");
kubectl("expose deployment web --port=80 --target-port=8080 -n console");
kubectl("wait --for=condition=Ready pod/talk -n console --timeout=90s");
const shop = certify("shop", 5, "DNS:shop.example");
kubectl(`create secret tls shop --cert=${shop.certificate} --key=${shop.key} -n console`);
const webhook = {
  name: "policy.console.example",
  clientConfig: { service: { namespace: "console", name: "policy" } },
  rules: [{ apiGroups: ["console.example"], apiVersions: ["*"], operations: ["CREATE"], resources: ["*"] }],
  sideEffects: "None",
  admissionReviewVersions: ["v1"],
};
kubectl("apply -f -", JSON.stringify({ apiVersion: "admissionregistration.k8s.io/v1", kind: "ValidatingWebhookConfiguration", metadata: { name: "policy" }, webhooks: [webhook] }));
kubectl("create serviceaccount guest -n console");
kubectl("create rolebinding guest --clusterrole=view --serviceaccount=console:guest -n console");

// This machine as the cluster's network sees it, for what a test itself serves to pods' neighbours.
const node = kubectl("get node node-1 -o jsonpath={.status.addresses[0].address}");
const here = node.replace(/\d+$/, "1");
/** A service whose endpoint is this test. */
function serve(name, port, labels) {
  const ports = [{ name: "web", port }];
  const metadata = { name, namespace: "console", labels };
  kubectl("apply -f -", JSON.stringify({ apiVersion: "v1", kind: "Service", metadata, spec: { ports } }));
  const slice = { apiVersion: "discovery.k8s.io/v1", kind: "EndpointSlice", metadata: { ...metadata, labels: { "kubernetes.io/service-name": name } }, addressType: "IPv4", ports, endpoints: [{ addresses: [here] }] };
  kubectl("apply -f -", JSON.stringify(slice));
}
const listening = (server, address) => new Promise((resolve) => server.listen(0, address, () => resolve(server.address().port)));
async function freePort(address) {
  const probe = createServer();
  const port = await listening(probe, address);
  await new Promise((resolve) => probe.close(resolve));
  return port;
}

/** A page that tries what it can reach, and says so. */
const GUEST = `
  const say = (name, result) => document.querySelector("ul").append(Object.assign(document.createElement("li"), { textContent: name + ": " + result }));
  const attempt = async (name, act) => say(name, await Promise.resolve().then(act).catch(() => "closed"));
  attempt("its data", async () => (await fetch("data", { method: "PUT", headers: { "x-own": "1" } })).text());
  attempt("its socket", () => new Promise((resolve, reject) => {
    const socket = new WebSocket(new URL("talk", location.href).href.replace("http", "ws"));
    socket.onmessage = ({ data }) => resolve(data);
    socket.onerror = reject;
  }));
  attempt("the console", () => parent.document.title);
  attempt("storage", () => localStorage.length);
  attempt("the API", async () => (await fetch(new URL("/api/v1/namespaces/console/secrets", location.href))).text());
  attempt("another pod", async () => (await fetch(new URL("../../../pods/talk/proxy/", location.href))).text());
`;
const guest = createServer((request, response) => {
  const answers = {
    "/": ["text/html", `<!doctype html><link rel="stylesheet" href="/own.css"><title>Shop</title><h1>The shop</h1><ul></ul><script type="module" src="/guest.js"></script>`],
    "/own.css": ["text/css", "h1 { color: rgb(1, 2, 3) }"],
    "/guest.js": ["text/javascript", GUEST],
    "/data": ["text/plain", `${request.method} ${request.headers["x-own"]} ${request.headers.cookie} ${request.headers.authorization}`],
  };
  const [kind, text] = answers[request.url] ?? ["text/plain", "nothing here"];
  response.writeHead(answers[request.url] ? 200 : 404, { "content-type": kind, "x-frame-options": "DENY", "set-cookie": "left=behind" }).end(text);
});
guest.on("upgrade", (request, socket) => {
  const accept = createHash("sha1").update(`${request.headers["sec-websocket-key"]}258EAFA5-E914-47DA-95CA-C5AB0DC85B11`).digest("base64");
  socket.write(`HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: ${accept}\r\n\r\n`);
  socket.end(Buffer.concat([Buffer.from([0x81, 5]), Buffer.from("hello")]));
});
serve("guest", await listening(guest, here), {});

/** An OpenID Connect provider with one person, who is asked for nothing. `seen` has what was asked of it. */
async function provider(client) {
  const { key, certificate } = certify("issuer", 5, "IP:127.0.0.1");
  const signing = readFileSync(key, "utf8");
  const coded = (value) => Buffer.from(typeof value === "string" ? value : JSON.stringify(value)).toString("base64url");
  const seen = { logins: [], grants: [], revoked: [] };
  let asked;
  const token = (nonce) => {
    const now = Math.floor(Date.now() / 1000);
    const text = `${coded({ alg: "ES256", kid: "one" })}.${coded({ iss: url, aud: client, sub: "amy", roles: ["system:masters"], nonce, iat: now, exp: now + 3600, n: seen.grants.length })}`;
    return `${text}.${createSign("sha256").update(text).sign({ key: signing, dsaEncoding: "ieee-p1363" }, "base64url")}`;
  };
  const server = createSecureServer({ key: signing, cert: readFileSync(certificate) }, async (request, response) => {
    const { pathname, searchParams } = new URL(request.url, url);
    const form = new URLSearchParams(Buffer.concat(await request.toArray()).toString());
    const json = (code, value) => response.writeHead(code, { "content-type": "application/json", "access-control-allow-origin": request.headers.origin ?? "*" }).end(JSON.stringify(value));
    if (pathname === "/.well-known/openid-configuration") json(200, { issuer: url, jwks_uri: `${url}/keys`, authorization_endpoint: `${url}/authorize`, token_endpoint: `${url}/token`, revocation_endpoint: `${url}/revoke` });
    else if (pathname === "/keys") response.writeHead(302, { location: "/moved-keys" }).end();
    else if (pathname === "/moved-keys") json(200, { keys: [{ ...createPublicKey(signing).export({ format: "jwk" }), kid: "one", alg: "ES256", use: "sig" }] });
    else if (pathname === "/authorize") {
      asked = Object.fromEntries(searchParams);
      seen.logins.push(asked);
      response.writeHead(302, { location: `${asked.redirect_uri}?${new URLSearchParams({ code: "once", state: asked.state, iss: url })}` }).end();
    } else if (pathname === "/revoke") {
      seen.revoked.push(Object.fromEntries(form));
      json(200, {});
    } else if (form.get("grant_type") === "refresh_token") {
      seen.grants.push(form.get("refresh_token"));
      json(200, { id_token: token(), refresh_token: "second" });
    } else {
      const isRight = form.get("code") === "once" && createHash("sha256").update(form.get("code_verifier")).digest("base64url") === asked.code_challenge;
      seen.grants.push(isRight);
      json(isRight ? 200 : 400, isRight ? { id_token: token(asked.nonce), refresh_token: "first" } : { error: "invalid_grant" });
    }
  });
  const url = `https://127.0.0.1:${await listening(server, "127.0.0.1")}`;
  return { url, authority: readFileSync(certificate, "utf8"), seen, close: () => server.close() };
}

/** An API server of its own that believes an issuer. */
async function serverFor(issuer, client) {
  const issuers = [{ issuer: { url: issuer.url, certificateAuthority: issuer.authority, audiences: [client] }, claimMappings: { username: { claim: "sub", prefix: "idp:" }, groups: { claim: "roles", prefix: "" } } }];
  writeFileSync(join(folder, "authentication.json"), JSON.stringify({ apiVersion: "apiserver.config.k8s.io/v1", kind: "AuthenticationConfiguration", jwt: issuers }));
  const port = await freePort("127.0.0.1");
  const pki = join(dirname(process.env.KUBECONFIG), "node-1");
  const [own, authority, signing] = [join(pki, "kube-apiserver"), join(pki, "ca.crt"), join(pki, "sa")];
  const flags = [
    ...[`--bind-address=127.0.0.1`, `--advertise-address=127.0.0.1`, `--secure-port=${port}`, `--data-dir=${join(folder, "store")}`],
    ...[`--tls-cert-file=${own}.crt`, `--tls-private-key-file=${own}.key`, `--client-ca-file=${authority}`, `--kubelet-client-certificate=${own}.crt`, `--kubelet-client-key=${own}.key`],
    ...[`--service-account-issuer=https://console.example`, `--service-account-signing-key-file=${signing}.key`, `--service-account-key-file=${signing}.pub`],
    ...[`--authentication-config=${join(folder, "authentication.json")}`, `--console-client-id=${client}`, "--console-scopes=openid,offline_access"],
  ];
  const server = spawn(join(dirname(process.env.KEELSON), "kube-apiserver"), flags, { stdio: ["ignore", "ignore", "pipe"] });
  let said = "";
  server.stderr.on("data", (data) => {
    said = (said + data).slice(-4000);
  });
  const url = `https://127.0.0.1:${port}`;
  const status = () => new Promise((resolve) => get(`${url}/readyz`, { rejectUnauthorized: false }, (answer) => resolve(answer.resume().statusCode)).on("error", () => resolve(0)));
  for (let tries = 0; (await status()) !== 200; tries += 1) {
    assert.ok(server.exitCode === null && tries < 300, said);
    await pause(200);
  }
  return { url, close: () => server.kill() };
}

const views = {
  async "the link logs in, once"(page) {
    await page.goto(link);
    await page.getByText("kubernetes-admin").waitFor();
    assert.ok(!page.url().includes("login="), "the code is gone from the address");
    const second = await open();
    await second.goto(link);
    await second.getByText("This link was already used").waitFor();
    await second.context().close();
  },

  async "the session survives a reload and works in a new tab"(page) {
    await page.reload();
    await page.getByText("kubernetes-admin").waitFor();
    const tab = await page.context().newPage();
    await tab.goto(page.url());
    await tab.getByText("kubernetes-admin").waitFor();
    await tab.close();
  },

  async "a page whose code is gone after an upgrade offers a reload"(page) {
    const tab = await page.context().newPage();
    await tab.goto(`${page.url().split("#")[0]}#/kinds`);
    await tab.getByRole("heading", { name: "All kinds" }).waitFor();
    await tab.route(/object\.js$/, (route) => route.fulfill({ status: 404 }));
    await tab.goto(`${page.url().split("#")[0]}#/object/core/namespaces/-/default`);
    await tab.getByRole("heading", { name: "Cannot load this page" }).waitFor();
    await check(tab, "load-failure");
    await tab.unrouteAll();
    await press(tab, "Reload");
    await tab.getByRole("link", { name: "YAML", exact: true }).waitFor();
    await tab.close();
  },

  async "the overview names causes, and links to the right log"(page) {
    const crash = card(page, "Pod console/crash keeps crashing: container c exits with code 3");
    await crash.getByText("the disk is gone").waitFor();
    await card(page, /ValidatingWebhookConfiguration policy.*matching requests are rejected/).waitFor();
    await card(page, "Secret console/shop has a certificate that expires in 4 days").waitFor();
    await check(page, "overview");
    await crash.getByRole("link", { name: "View log" }).click();
    await page.getByRole("log").getByText("the disk is gone").first().waitFor();
  },

  async "the overview is not green for what it could not read"(page) {
    await visit(page, "?ns=kube-public");
    await page.getByText("No problems found.").waitFor();
    await page.route(/console-api/, (route) => route.abort());
    await page.getByText(/Not checked: .*no current data/).waitFor();
    assert.equal(await page.getByText("No problems found.").count(), 0);
    await page.unroute(/console-api/);
    await visit(page, "?ns=misspelled");
    await page.getByText("no such namespace").waitFor();
  },

  async "the diagnosis has only the caller's permissions"() {
    const path = "/console-api/problems?check=resources";
    const report = await api("GET", path, undefined, { "impersonate-user": "nobody" });
    assert.deepEqual([report.problems, report.tallies], [[], {}]);
    assert.ok(report.unchecked.some(({ what, why }) => what === "pods" && why === "permission denied"));
    await assert.rejects(api("GET", `${path}&namespace=a/secrets`), /invalid name/);
    assert.equal((await fetch(new URL(path, link))).status, 401);
    assert.equal(await new Promise((resolve) => get(apiServer + path, { rejectUnauthorized: false }, (answer) => resolve(answer.resume().statusCode))), 401);
  },

  async "failing webhook calls are reported"(page) {
    const found = await page.evaluate(async () => {
      const { failingWebhooks } = await import("./webhooks.js");
      const webhooks = [{ name: "one" }, { name: "two", failurePolicy: "Ignore" }, { name: "three" }];
      return failingWebhooks({ metadata: { name: "c" }, webhooks }, (name) => ({ one: 3, two: 1, three: 0 })[name]).map(({ severity, detail }) => `${severity} ${detail}`);
    });
    assert.deepEqual(found, ["critical one: 3 recent failures.", "warning two: 1 recent failure."]);
  },

  async "a field path leads to its line"(page) {
    const text = "spec:\n  containers:\n  - name: a\n    args:\n    - x\n    - y\n  - name: b\n    limits:\n      a.b/c: 1\n  name: c\n";
    const lines = { "spec.name": 9, "spec.containers[0].args[1]": 5, "spec.containers[1].name": 6, "spec.containers[1].limits[a.b/c]": 8, "spec.containers[0].limits": 2, status: undefined };
    for (const [field, line] of Object.entries(lines)) {
      assert.equal(await page.evaluate(async (given) => (await import("./rejection.js")).locate(...given)?.line, [text, field]), line, field);
    }
  },

  async "a list is live, and the keyboard is enough"(page) {
    await page.locator("body").press(":");
    await page.getByRole("combobox", { name: "go to" }).fill("po");
    await check(page, "palette");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: /^Pods/ }).waitFor();
    await page.getByLabel("namespaces, separated by commas").fill("console");
    await page.keyboard.press("Enter");
    await page.getByRole("gridcell", { name: "talk", exact: true }).waitFor();
    kubectl("create -f -", JSON.stringify(POD("late", "sleep 1000")));
    await page.getByRole("gridcell", { name: "late", exact: true }).waitFor();
    kubectl("delete pod late -n console --now");
    await page.getByRole("gridcell", { name: "late", exact: true }).waitFor({ state: "detached" });
    await check(page, "pods");
    await page.locator("body").press("/");
    await page.keyboard.type("talk");
    await page.getByRole("gridcell", { name: "crash", exact: true }).waitFor({ state: "detached" });
    await page.keyboard.press("Enter");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: "talk" }).waitFor();
  },

  async "of 10,000 rows those in sight are in the page"(page) {
    const seen = await page.evaluate(async () => {
      const { Grid } = await import("./grid.js");
      const grid = new Grid({ label: "many", sort: "Name", sorted: () => {} });
      grid.element.style.height = "400px";
      document.body.append(grid.element);
      grid.setColumns([{ name: "Name" }, { name: "Status" }]);
      for (let at = 9999; at >= 0; at -= 1) grid.set({ key: `pod-${at}`, cells: [`pod-${at}`, "Running"], link: "#/" });
      const turn = () => new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve)));
      const rows = () => [...grid.body.children].map((row) => Number(row.firstElementChild.textContent.slice(4)));
      const found = [];
      for (const top of [0, 90, 5000 * 32, 4990 * 32, 10000 * 32]) {
        grid.frame.scrollTop = top;
        await turn();
        found.push(rows());
      }
      grid.element.remove();
      return found;
    });
    const starts = seen.map((rows) => {
      assert.deepEqual(rows, rows.map((_, at) => rows[0] + at), "in their order, as people count");
      assert.ok(rows.length > 10 && rows.length < 40, `${rows.length} rows`);
      return rows[0];
    });
    assert.deepEqual(starts.slice(0, 4), [0, 0, 4994, 4984]);
    assert.equal(seen[4].at(-1), 9999);
  },

  async "what somebody wrote stays text"(page) {
    await page.getByRole("link", { name: "YAML" }).click();
    await page.waitForFunction(() => document.querySelector("textarea.yaml")?.value.includes("onerror"));
    await page.getByRole("link", { name: "Logs" }).click();
    await page.getByText(/line \d+ <b>bold<\/b>/).first().waitFor();
    assert.equal(await page.locator("main img, main b:not([class])").count(), 0);
    assert.ok(!(await page.title()).includes("broken into"));
    assert.ok(!(await page.locator(".log").innerText()).includes("\u001b"), "colours for terminals are left out");
    await check(page, "logs");
  },

  async "a terminal runs programs that take the whole screen"(page) {
    await page.getByRole("link", { name: "Terminal" }).click();
    const screen = page.locator(".screen");
    await screen.getByText("#").first().waitFor();
    await page.keyboard.type("stty size; echo $((6*7)) > /tmp/x\n");
    await screen.getByText(/^\d+ \d+$/).waitFor();
    const size = async () => (await screen.innerText()).match(/^(\d+) (\d+)$/gm).at(-1);
    const before = await size();
    await page.setViewportSize({ width: 900, height: 600 });
    for (let tries = 0; (await size()) === before; tries += 1) {
      assert.ok(tries < 20, "the window's size is the terminal's");
      await page.keyboard.type("stty size\n");
      await pause(500);
    }
    await page.setViewportSize({ width: 1280, height: 800 });
    await pause(500);
    await page.keyboard.type("clear; vi /tmp/x\n");
    await screen.getByText("42").waitFor();
    await page.keyboard.type("A!");
    await page.keyboard.press("Escape");
    await check(page, "terminal");
    await page.keyboard.type(":wq\n");
    for (let tries = 0; !/^42!$/m.test(await screen.innerText()); tries += 1) {
      assert.ok(tries < 20, "vi has written the file");
      // It takes what is typed before it ends.
      await pause(500);
      await page.keyboard.type("clear; cat /tmp/x\n");
    }
  },

  async "a terminal survives other views, and the keyboard can leave it"(page) {
    // The previous program may still be exiting, and discards what is typed until then.
    await eventually(async () => {
      await page.keyboard.type("\nKEPT=alive; echo set $KEPT\n");
      await page.getByText("set alive").first().waitFor({ timeout: 3000 });
    });
    await page.keyboard.press("Shift+Escape");
    await page.locator("input.command:focus").waitFor();
    await page.getByRole("link", { name: "Nodes", exact: true }).click();
    await page.getByRole("gridcell", { name: "node-1" }).waitFor();
    await page.getByRole("link", { name: "Shell: talk" }).click();
    await page.locator(".keys:focus").waitFor();
    await page.keyboard.type("echo still $KEPT\n");
    await page.getByText("still alive").waitFor();
    await page.keyboard.type("exit\n");
    await page.getByRole("link", { name: "Shell: talk" }).waitFor({ state: "detached" });
  },

  async "files go out of a container and into it"(page) {
    await page.getByRole("link", { name: "Files" }).click();
    await page.getByRole("button", { name: "tmp/", exact: true }).click();
    const saved = page.waitForEvent("download");
    await page.getByRole("button", { name: "x", exact: true }).click();
    assert.equal(readFileSync(await (await saved).path(), "utf8"), "42!\n");
    // Every byte, and more of them than one message has.
    const content = Buffer.from(Array.from({ length: 300_000 }, (_, at) => (at * 7) % 256));
    await page.getByLabel("files to upload").setInputFiles({ name: "it's new", mimeType: "application/octet-stream", buffer: content });
    await page.getByRole("button", { name: "it's new", exact: true }).waitFor();
    const there = execFileSync("kubectl", ["exec", "talk", "-n", "console", "--", "cat", "/tmp/it's new"], { maxBuffer: 1 << 20 });
    assert.ok(there.equals(content));
    kubectl("exec talk -n console -- chmod 750 /tmp/x");
    await page.getByLabel("files to upload").setInputFiles({ name: "x", mimeType: "text/plain", buffer: Buffer.from("replaced") });
    await press(page, "Replace");
    await page.locator(".files li", { hasText: "x-rwxr-x---8 B" }).waitFor();
    await check(page, "files");
    await page.getByRole("textbox", { name: "directory" }).fill("/nowhere");
    await page.keyboard.press("Enter");
    await page.getByText(/can't cd to|No such file/).waitFor();
  },

  async "an object shows what belongs to it, and one can walk there"(page) {
    await page.goto(`${page.url().split("#")[0]}#/object/apps/deployments/console/web`);
    await page.getByRole("link", { name: "Service web" }).waitFor();
    await page.getByText("2 of 2").first().waitFor();
    await check(page, "deployment");
    await page.getByRole("grid", { name: "pods" }).getByRole("link").first().click();
    await page.getByRole("link", { name: /^ReplicaSet web-/ }).waitFor();
    await page.goBack();
  },

  async "actions do what kubectl does, and say so"(page) {
    const scale = page.getByRole("button", { name: "Scale" });
    assert.equal(await scale.getAttribute("title"), "kubectl scale deployments/web -n console --replicas=N");
    await scale.click();
    await page.getByRole("spinbutton").fill("3");
    await page.keyboard.press("Enter");
    await page.getByText("3 of 3").first().waitFor();
  },

  async "the editor knows the fields"(page) {
    await page.goto(`${page.url().split("#")[0]}#/object/apps/deployments/console/web/yaml`);
    const text = page.locator("textarea.yaml");
    await page.waitForFunction(() => document.querySelector("textarea.yaml")?.value.includes("  replicas: "));
    const after = (line) =>
      text.evaluate((field, wanted) => {
        const at = field.value.indexOf(wanted) + wanted.length;
        field.focus();
        field.setSelectionRange(at, at);
      }, line);
    const misread = await page.evaluate(async () => {
      const [{ allKinds, call, json, path }, { Schema, problems }, { tidy }] = await Promise.all(["./api.js", "./schema.js", "./editor.js"].map((name) => import(name)));
      const found = [];
      let count = 0;
      for (const kind of allKinds()) {
        const schema = await Schema.of(kind);
        const list = kind.verbs.includes("get") ? await json(path(kind), { query: { limit: 3 } }).catch(() => ({})) : {};
        for (const { metadata } of list.items ?? []) {
          const text = await call(path(kind, metadata.namespace, metadata.name), { accept: "application/yaml" }).then((answer) => answer.text(), () => "");
          count += text.length > 0;
          found.push(...problems(schema, tidy(text)).map((one) => `${kind.plural} ${metadata.name} ${one.line}: ${one.text}`));
        }
      }
      return count > 30 ? found : [`only ${count} objects`];
    });
    assert.deepEqual(misread, [], "what the API server wrote is right");
    await after("\nspec:");
    await page.keyboard.press("Enter");
    await page.keyboard.type("minr");
    await page.getByRole("option", { name: /minReadySeconds/ }).waitFor();
    await page.getByText("Minimum number of seconds for which a newly created pod should be ready").waitFor();
    await check(page, "completion");
    await page.keyboard.press("Enter");
    await page.keyboard.type("soon");
    await page.getByRole("button", { name: /minReadySeconds must be an integer/ }).waitFor();
    await page.keyboard.press("Enter");
    await page.keyboard.type("replicsa: 1");
    await page.getByRole("button", { name: /unknown field replicsa in spec: did you mean replicas\?/ }).waitFor();
    await after("imagePullPolicy: ");
    await page.keyboard.press("Shift+End");
    await page.keyboard.press("Delete");
    await page.keyboard.press("Control+Space");
    await page.getByRole("option", { name: "Never" }).click();
    assert.match(await text.inputValue(), /imagePullPolicy: Never\n/);
    await page.keyboard.press("F8");
    assert.match(await text.evaluate((field) => field.value.slice(field.selectionStart, field.selectionEnd)), /^(minReadySeconds: soon|replicsa: 1)$/);
    await check(page, "problems");
    await page.keyboard.press("Control+z");
    await page.getByRole("button", { name: "Reload" }).click();
    await press(page, "Discard");
    await page.locator(".problems li").first().waitFor({ state: "detached" });
  },

  async "a change is tried first, and overwrites nobody's"(page) {
    await page.getByRole("link", { name: "YAML" }).click();
    const text = page.locator("textarea.yaml");
    await page.waitForFunction(() => document.querySelector("textarea.yaml")?.value.includes("replicas: 3"));
    const change = async (from, to) => text.fill((await text.inputValue()).replace(from, to));
    await change("replicas: 3", "replicas: many");
    await page.getByRole("button", { name: "Preview changes" }).click();
    await page.locator(".said").getByText("spec.replicas must be of type int32.").waitFor();
    await change("replicas: many", "replicas: -1");
    await page.getByRole("link", { name: "Details" }).click();
    await text.waitFor({ state: "detached" });
    await page.getByRole("link", { name: "Unsaved: web" }).click();
    await press(page, "Preview changes");
    await page.locator('.wrong[data-error="spec.replicas must be greater than or equal to 0."]', { hasText: "replicas: -1" }).waitFor();
    await check(page, "rejection");
    await change("replicas: -1", "replicas: 1");
    await page.keyboard.press("Control+s");
    await page.getByText("+   replicas: 1").waitFor();
    await check(page, "yaml");
    kubectl("label deployment web -n console by=another");
    await page.getByRole("button", { name: "Apply" }).click();
    await page.getByText("was changed after you opened it").waitFor();
    await page.getByText("+     by: another").waitFor();
    await page.getByRole("button", { name: "Merge with my changes" }).click();
    await page.getByText("+   replicas: 1").waitFor();
    await page.getByRole("button", { name: "Apply" }).click();
    await page.getByText("Deployment web updated").waitFor();
    assert.equal(kubectl("get deployment web -n console -o jsonpath={.spec.replicas},{.metadata.labels.by}"), "1,another");
  },

  async "a rollback replaces only the template that its diff showed"(page) {
    const version = () => kubectl("get deployment web -n console -o jsonpath={.spec.template.spec.containers[0].env[0].value}");
    kubectl("set env deployment/web -n console VERSION=1");
    kubectl("rollout status deployment/web -n console --timeout=90s");
    const dialog = page.getByRole("dialog");
    await page.getByRole("button", { name: "Roll back" }).click();
    await dialog.getByText(/- +- name: VERSION/).waitFor();
    await check(page, "rollback");
    kubectl("set env deployment/web -n console VERSION=2");
    await dialog.getByRole("button", { name: "Roll back" }).click();
    await page.getByText("The pod template of web has changed").waitFor();
    assert.equal(version(), "2");
    kubectl("rollout status deployment/web -n console --timeout=90s");
    await page.getByRole("button", { name: "Roll back" }).click();
    await dialog.getByRole("button", { name: "Roll back" }).click();
    await page.getByText("Rolling back web to revision").waitFor();
    assert.equal(version(), "1");
    kubectl("rollout status deployment/web -n console --timeout=90s");
  },

  async "concurrent edits are merged, and conflicts are shown"(page) {
    kubectl("create configmap shared -n console --from-literal=mine=1 --from-literal=theirs=1");
    await page.goto(`${page.url().split("#")[0]}#/object/core/configmaps/console/shared`);
    await page.getByRole("heading", { name: /shared/ }).waitFor();
    await page.getByRole("link", { name: "YAML" }).click();
    const text = page.locator("textarea.yaml");
    const holds = (part) => page.waitForFunction((wanted) => document.querySelector("textarea.yaml")?.value.includes(wanted), part);
    const press = (name) => page.getByRole("button", { name, exact: true }).click();
    const edit = async (from, to) => {
      await text.fill((await text.inputValue()).replace(from, to));
      await press("Preview changes");
    };
    const colleague = (data) => kubectl(`patch configmap shared -n console -p ${JSON.stringify({ data })}`);
    const stored = async () => {
      await press("Apply");
      await page.getByRole("button", { name: "Apply" }).waitFor({ state: "detached" });
      return JSON.parse(kubectl("get configmap shared -n console -o json")).data;
    };
    await holds('mine: "1"');
    colleague({ theirs: "2", added: "x" });
    await edit('mine: "1"', 'mine: "2"');
    await press("Merge with my changes");
    assert.deepEqual(await stored(), { added: "x", mine: "2", theirs: "2" });

    colleague({ theirs: "3" });
    await text.fill((await text.inputValue()).replace(/ {2}resourceVersion.*\n/, ""));
    await edit('theirs: "2"', 'theirs: "4"');
    await press("Merge with my changes");
    await page.getByText("Resolve the conflicts").waitFor();
    await holds('theirs: "4"\n=======\n  theirs: "3"');
    await check(page, "conflict");
    await edit(/<<<<<<<[\s\S]*?>>>>>>>.*/, '  theirs: "5"');
    assert.deepEqual(await stored(), { added: "x", mine: "2", theirs: "5" });
  },

  async "the merge of two edits keeps both or marks a conflict"(page) {
    const merge = (...texts) => page.evaluate(async (given) => (await import("/console/merge.js")).merge(...given.map((text) => text.replaceAll("|", "\n"))).replaceAll("\n", "|"), texts);
    for (const [base, mine, theirs, expected] of [
      ["a: 1|b: 1", "a: 2|b: 1", "a: 1|b: 2", "a: 2|b: 2"],
      ["a: 1|b: 1", "a: 2|b: 1", "a: 2|b: 1|c: 1", "a: 2|b: 1|c: 1"],
      ["a: 1|b: 1|c: 1", "b: 1|c: 1", "a: 1|b: 1", "b: 1"],
      ["a: 1", "a: 2", "a: 3", /<<<<<<<.*\|a: 2\|=======\|a: 3\|>>>>>>>/],
      ["a: 1|b: 1", "a: 2|b: 1", "b: 1", /<<<<<<</],
      // The added line belongs to the item that the other side removed, not to the one before it.
      ["- name: a|- name: b|z: 1", "- name: a|- name: b|  port: 1|z: 1", "- name: a|z: 1", /<<<<<<</],
    ]) {
      for (const sides of typeof expected === "string" ? [[mine, theirs], [theirs, mine]] : [[mine, theirs]]) {
        (typeof expected === "string" ? assert.equal : assert.match)(await merge(base, ...sides), expected);
      }
    }
  },

  async "deleting a namespace lists its contents and asks for its name"(page) {
    kubectl("create namespace doomed");
    kubectl("create secret generic kept -n doomed --from-literal=a=b");
    await page.goto(`${page.url().split("#")[0]}#/object/core/namespaces/-/doomed`);
    await page.getByRole("heading", { name: /doomed/ }).waitFor();
    await page.getByRole("button", { name: "Delete" }).click();
    const dialog = page.getByRole("dialog", { name: "Delete Namespace doomed?" });
    await dialog.getByText("1 Secret", { exact: true }).waitFor();
    assert.equal(await dialog.getByRole("checkbox").count(), 0, "nothing in a namespace can be kept");
    await check(page, "delete-namespace");
    await dialog.getByRole("textbox").fill("doome");
    await dialog.getByRole("button", { name: "Delete" }).click();
    assert.equal(kubectl("get namespace doomed -o jsonpath={.status.phase}"), "Active");
    await dialog.getByRole("textbox").fill("doomed");
    await dialog.getByRole("button", { name: "Delete" }).click();
    await page.locator("#told").getByText("doomed is being deleted").waitFor();
  },

  async "another site cannot use the browser's client certificate"() {
    const server = kubectl("config view -o jsonpath={.clusters[0].cluster.server}");
    const [certPath, keyPath] = ["admin.crt", "admin.key"].map((file) => join(dirname(process.env.KUBECONFIG), file));
    const context = await browser.newContext({ ignoreHTTPSErrors: true, clientCertificates: [{ origin: server, certPath, keyPath }] });
    const page = await context.newPage();
    const watch = (url) => new Promise((resolve) => Object.assign(new WebSocket(url), { onmessage: () => resolve("open"), onerror: () => resolve("refused") }));
    const url = `${server.replace("https", "wss")}/api/v1/namespaces?watch=true`;
    await page.goto(`${server}/version`);
    assert.equal(await page.evaluate(watch, url), "open");
    await page.goto(`${server}/api/v1/namespaces/console/services/guest:web/proxy/data`);
    assert.equal(await page.evaluate(() => origin), "null", "a proxied page does not share the origin that holds sessions");
    await page.goto(`http://${here}:${guest.address().port}/own.css`);
    assert.equal(await page.evaluate(watch, url), "refused");
    await page.evaluate((target) => location.assign(target), `${server}/api/v1/secrets`);
    await page.getByText("the client certificate was ignored").waitFor();
    await context.close();
  },

  async "the page of a service is shown, and reaches nothing else"(page) {
    await page.goto(`${page.url().split("#")[0]}#/object/core/services/console/guest`);
    await page.getByRole("link", { name: "Page", exact: true }).click();
    const frame = page.frameLocator("iframe");
    await frame.getByRole("heading", { name: "The shop" }).waitFor();
    for (const line of ["its data: PUT 1 undefined undefined", "its socket: hello", "the console: closed", "storage: closed", "the API: closed", "another pod: closed"]) {
      await frame.getByText(line, { exact: true }).waitFor();
    }
    assert.equal(await frame.getByRole("heading").evaluate((heading) => getComputedStyle(heading).color), "rgb(1, 2, 3)");
    assert.deepEqual(await page.context().cookies(), []);
    await check(page, "page");
    const review = { method: "POST", body: "{}" };
    const stranger = await fetch(new URL("/console/pages?target=/api/v1/namespaces/console/services/guest/proxy", link), review);
    assert.equal(stranger.status, 401, "only who is logged in opens pages");
    // What it was refused is told there, and here it is expected.
    errors.splice(0, errors.length, ...errors.filter((error) => !/CORS|Failed to load resource/.test(error)));
  },

  async "figures go back as far as Prometheus does"(page) {
    const pki = dirname(process.env.KUBECONFIG);
    const tls = { ca_file: join(pki, "ca.crt"), cert_file: join(pki, "prometheus.crt"), key_file: join(pki, "prometheus.key") };
    const job = { job_name: "cadvisor", scheme: "https", metrics_path: "/metrics/cadvisor", tls_config: tls, static_configs: [{ targets: [`${node}:10250`], labels: { node: "node-1" } }] };
    writeFileSync(join(folder, "prometheus.yaml"), JSON.stringify({ global: { scrape_interval: "1s" }, scrape_configs: [job] }));
    const port = await freePort(here);
    const flags = [`--web.listen-address=${here}:${port}`, `--config.file=${join(folder, "prometheus.yaml")}`, `--storage.tsdb.path=${join(folder, "prometheus")}`];
    const prometheus = spawn(process.env.PROMETHEUS, flags, { stdio: "ignore" });
    try {
      // A tenant's older Service with the label must not be used.
      kubectl("label service guest -n console keelson.dev/prometheus=true");
      serve("figures", port, {});
      kubectl("create configmap keelson-console -n kube-public --from-literal=prometheus=console/figures");
      const query = encodeURIComponent('rate(container_network_receive_bytes_total{id="/"}[1m])');
      const ask = () => fetch(`http://${here}:${port}/api/v1/query?query=${query}`).then((answer) => answer.text(), String);
      for (let tries = 0; !(await ask()).includes('"value"'); tries += 1) {
        assert.ok(tries < 300, await ask());
        await pause(200);
      }
      await page.goto(`${page.url().split("#")[0]}#/object/core/nodes/-/node-1`);
      await page.getByRole("button", { name: "1h", exact: true }).click();
      await page.getByRole("img", { name: /^Received: .*\/s$/ }).waitFor();
      await page.getByRole("img", { name: /^CPU: .*% of/ }).waitFor();
      await page.locator(".plot").first().hover();
      await page.getByText(/^\S+ at \d+:\d+/).first().waitFor();
      await check(page, "figures");
      assert.match(page.url(), /span=1h/, "a link shows a colleague the same");
      await page.goto(`${page.url().split("#")[0]}#/object/core/pods/console/talk?span=1h`);
      await page.getByRole("img", { name: /^Memory: [1-9]/ }).waitFor();
    } finally {
      prometheus.kill();
    }
  },

  async "a phone has room for it"(page) {
    await page.setViewportSize({ width: 390, height: 800 });
    await page.goto(`${page.url().split("#")[0]}#/`);
    await page.getByRole("heading", { name: "Overview" }).waitFor();
    assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), "nothing hangs over the edge");
    await page.getByRole("button", { name: "menu" }).click();
    await page.getByRole("link", { name: "Nodes", exact: true }).click();
    await page.getByRole("gridcell", { name: "node-1" }).waitFor();
    await page.getByRole("gridcell", { name: "Ready" }).waitFor();
  },

  async "people log in where they already are"() {
    const issuer = await provider("keelson-console");
    const server = await serverFor(issuer, "keelson-console");
    const page = await open({ ignoreHTTPSErrors: true });
    try {
      const first = await page.goto(`${server.url}/console/#/list/core/namespaces`);
      assert.ok(first.headers()["content-security-policy"].endsWith(`connect-src 'self' ${issuer.url}`));
      const enter = page.getByRole("button", { name: `Log in with ${new URL(issuer.url).host}` });
      await enter.waitFor();
      await check(page, "login");
      await page.clock.install();
      await enter.click();
      await page.getByText("idp:amy").waitFor();
      await page.getByRole("gridcell", { name: "kube-system" }).waitFor();
      assert.equal(page.url(), `${server.url}/console/#/list/core/namespaces`, "the code is gone, and the place is the same");
      await page.reload();
      await page.getByText("idp:amy").waitFor();
      const [asked] = issuer.seen.logins;
      assert.deepEqual([asked.response_type, asked.scope, asked.code_challenge_method, asked.redirect_uri], ["code", "openid offline_access", "S256", `${server.url}/console/`]);
      const renewed = page.waitForResponse(`${issuer.url}/token`);
      await page.clock.fastForward("50:00");
      await renewed;
      assert.deepEqual(issuer.seen.grants, [true, "first"]);
      await eventually(async () => assert.match(await page.evaluate(() => sessionStorage.session), /"refresh":"second"/));
      await press(page, "Log out");
      await eventually(async () => assert.deepEqual(issuer.seen.revoked, [{ token: "second", token_type_hint: "refresh_token", client_id: "keelson-console" }]));
      await page.goto(`${server.url}/console/?code=once&state=forged`);
      await page.getByText("This login was not started here").waitFor();
      assert.ok(!page.url().includes("code="));
    } finally {
      await page.context().close();
      server.close();
      issuer.close();
    }
  },

  async "somebody with one namespace sees that, and no wall of errors"() {
    const server = kubectl("config view --minify -o jsonpath={.clusters[0].cluster.server}");
    const page = await open({ ignoreHTTPSErrors: true, colorScheme: "dark" });
    await page.goto(`${server}/console/`);
    await page.getByLabel("token").fill("wrong");
    await page.getByRole("button", { name: "Log in" }).click();
    await page.getByText("The token is invalid").waitFor();
    await page.getByLabel("token").fill(kubectl("create token guest -n console").trim());
    await page.getByRole("button", { name: "Log in" }).click();
    await page.getByRole("heading", { name: "Overview of console" }).waitFor();
    await card(page, "Pod console/crash").waitFor();
    await page.getByText(/Not checked: .*secrets.*permission denied/).waitFor();
    for (const name of ["Nodes", "Namespaces", "System"]) await page.getByRole("link", { name, exact: true }).waitFor({ state: "detached" });
    await check(page, "guest");
    await page.getByRole("link", { name: "Pods", exact: true }).click();
    await page.getByRole("gridcell", { name: "talk", exact: true }).dblclick();
    const remove = page.getByRole("button", { name: "Delete" });
    await eventually(async () => assert.equal(await remove.getAttribute("title"), "You do not have permission to delete pods."));
    await page.keyboard.press("y");
    await page.locator("textarea[readonly]").waitFor();
    assert.equal(await page.evaluate(() => JSON.stringify([localStorage, document.cookie])), '[{},""]', "the token ends with the tab");
    await page.goto(`${server}/console/#/object/core/services/console/guest/page`);
    await page.getByText(/cannot get resource "services\/proxy"/).waitFor();
    kubectl("create role pages --verb=get,update --resource=services/proxy -n console");
    kubectl("create rolebinding pages --role=pages --serviceaccount=console:guest -n console");
    await page.getByRole("button", { name: "Reload" }).click();
    for (const line of ["its data: PUT 1 undefined undefined", "its socket: hello", "the API: closed"]) await page.frameLocator("iframe").getByText(line, { exact: true }).waitFor();
    const tab = await page.context().newPage();
    await tab.goto(`${server}/console/`);
    await press(tab, "Log out");
    await page.getByRole("heading", { name: "Log in to Keelson" }).waitFor();
    assert.equal(await page.evaluate(() => sessionStorage.length), 0, "logging out ends the session in every tab");
    await page.context().close();
    errors.splice(0, errors.length, ...errors.filter((error) => !/CORS|Failed to load resource/.test(error)));
  },
};

const exitCode = await run(views);
guest.close();
kubectl("delete validatingwebhookconfiguration policy");
kubectl("delete namespace console --wait=false");
process.exit(exitCode);
