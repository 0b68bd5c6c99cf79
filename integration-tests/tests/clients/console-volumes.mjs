// What the console, `keelson volume list` and the metrics say about volumes, and the console's backups and restores.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { api, apply, card, check, eventually, folder, kubectl, link, manifests, open, press, run, startConsole, visit } from "./console-support.mjs";

const { object, deployment, claim } = manifests("shop");
const clusterObject = manifests(undefined).object;
const MARKUP = "<img src=x onerror=alert(1)>";

/** A claim and its local volume, with these annotations of the backup protocol. */
function localVolume(name, node, state) {
  const annotations = Object.fromEntries(Object.entries(state).map(([key, value]) => [`keelson.dev/${key}`, JSON.stringify(value)]));
  annotations["pv.kubernetes.io/provisioned-by"] = "keelson.dev/node-folder";
  const spec = {
    storageClassName: "standard",
    accessModes: ["ReadWriteOnce"],
    capacity: { storage: "1Gi" },
    claimRef: { namespace: "shop", name },
    local: { path: `/nonexistent/pvc-${name}` },
    nodeAffinity: { required: { nodeSelectorTerms: [{ matchFields: [{ key: "metadata.name", operator: "In", values: [node] }] }] } },
  };
  const metadata = { annotations, labels: { "keelson.dev/node": node } };
  return [clusterObject("v1", "PersistentVolume", `pvc-${name}`, { metadata, spec }), claim(name, "standard")];
}

const restore = { id: "1", repository: "r", snapshot: "a", takenAt: "2026-01-02T03:04:05Z", bytes: 1000 };
apply(
  clusterObject("v1", "Namespace", "shop", { metadata: { annotations: { "keelson.dev/backup": "false" } } }),
  // It has no kubelet, which would overwrite the reports.
  clusterObject("v1", "Node", "silent"),
  claim("uploads", "standard"),
  deployment(
    "web",
    { volumeMounts: [{ name: "data", mountPath: "/data" }] },
    { volumes: [{ name: "data", persistentVolumeClaim: { claimName: "uploads" } }] },
  ),
  localVolume("orders", "silent", { restore, "restore-status": { id: "1", progress: { doneBytes: 400, totalBytes: 1000 } } }),
  localVolume("search", "silent", { restore, "restore-status": { id: "1", error: `${MARKUP}\u001b[2J\nforged` } }),
  localVolume("archive", "removed", {}),
  object("v1", "PersistentVolumeClaim", "shared", {
    spec: { storageClassName: "nfs", accessModes: ["ReadWriteMany"], resources: { requests: { storage: "5Gi" } } },
  }),
  clusterObject("storage.k8s.io/v1", "StorageClass", "nfs", { provisioner: "keelson.dev/nfs", parameters: { server: "127.0.0.1", path: "/srv" } }),
);

const keelson = (...words) => execFileSync(process.env.KEELSON, words, { encoding: "utf8" });
const mainText = (page) => page.locator("main").textContent();

async function metrics() {
  const node = await api("GET", "/api/v1/nodes/node-1");
  const [certificate, key] = ["admin.crt", "admin.key"].map((file) => join(dirname(process.env.KUBECONFIG), file));
  const url = `https://${node.status.addresses[0].address}:10257/metrics`;
  return execFileSync("curl", ["-sfk", "--noproxy", "*", "--cert", certificate, "--key", key, url], { encoding: "utf8" });
}

/** The page of the claim `team/data`, for an account that has only this role in the namespace. */
async function claimPageAs(role) {
  kubectl(`create serviceaccount ${role} -n team`);
  kubectl(`create rolebinding ${role} --clusterrole=${role} --serviceaccount=team:${role} -n team`);
  const config = JSON.parse(kubectl("config view --raw --flatten -o json"));
  config.users[0].user = { token: kubectl(`create token ${role} -n team`).trim() };
  config.contexts[0].context.namespace = "team";
  writeFileSync(join(folder, role), JSON.stringify(config));
  const page = await open();
  await page.goto(await startConsole(`--kubeconfig=${join(folder, role)}`));
  await page.getByRole("heading", { name: "Overview of team" }).waitFor();
  await visit(page, "object/core/persistentvolumeclaims/team/data");
  return page;
}

const SLOW = 180000;
const TEAM = "/apis/keelson.dev/v1/namespaces/team";
const backupsOf = (page) => page.locator("section").filter({ has: page.getByRole("heading", { name: "Backups", exact: true }) });
const row = (page, text) => backupsOf(page).getByRole("row").filter({ hasText: text });
const shows = (locator, pattern) => eventually(async () => assert.match(await locator.textContent(), pattern), SLOW);
const inPod = (script) => execFileSync("kubectl", ["exec", "-n", "team", "deployment/db", "--", "sh", "-c", script], { encoding: "utf8", stdio: "pipe" });

async function backUp(page, name, { keep = false } = {}) {
  await press(page, "Back up now");
  const dialog = page.getByRole("dialog");
  await dialog.getByLabel("Name (optional)").fill(name);
  await dialog.getByRole("checkbox").setChecked(keep);
  await press(dialog, "Back up");
}

let editor;

const tests = {
  async "the command lists every volume"(page) {
    await page.goto(link);
    await eventually(() => assert.match(keelson("volume", "list"), /^shop\/uploads +node-1 +1.0 GiB +disk: .* not backed up +ok$/m), 180000);
    const text = keelson("volume", "list", "--namespace", "shop");
    assert.match(text, /^shop\/orders +silent .* node not ready, restoring 40%$/m);
    assert.match(text, /^shop\/archive +removed .* node missing$/m);
    assert.match(text, /^shop\/shared +NFS 127.0.0.1 +5.0 GiB +- /m);
    assert.match(text, /Node silent reported: <img.* \[2J forged$/m);
    const { volumes, problems } = JSON.parse(keelson("volume", "list", "-o", "json"));
    assert.deepEqual(volumes.find(({ claim }) => claim === "orders").restoreProgress, { doneBytes: 400, totalBytes: 1000 });
    assert.deepEqual(problems.map(({ reason }) => reason).sort(), ["VolumeNodeMissing", "VolumeRestoreFailing", "VolumeRestorePending"]);
    assert.equal(keelson("volume", "list", "--namespace", "default"), "no volumes\n");
  },

  async "the page Volumes shows the same, and a node's text as text"(page) {
    await page.getByRole("link", { name: "Volumes", exact: true }).click();
    await eventually(async () => assert.match(await mainText(page), /5 volumes.*restoring 40%.*shop\/uploadsnode-1.*Disk: .*Not backed upok/s));
    assert.ok((await card(page, "shop/search").textContent()).includes(MARKUP));
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      await check(page, `volumes-${colorScheme}`);
    }
    await page.setViewportSize({ width: 390, height: 844 });
    await check(page, "volumes-phone");
    assert.ok(await page.locator(".content").evaluate((content) => content.scrollWidth <= innerWidth), "it fits a phone");
    await page.setViewportSize({ width: 1440, height: 900 });
  },

  async "the pages of a claim, a volume and a node show only their own"(page) {
    for (const [name, place, expected] of [
      ["claim", "persistentvolumeclaims/shop/orders", /is being restored.*Last good backup.*restoring 40%/s],
      ["volume", "persistentvolumes/-/pvc-search", /cannot be restored.*Last good backup.*restore failing/s],
      ["node", "nodes/-/node-1", /Last good backup.*shop\/uploads/s],
    ]) {
      await visit(page, `object/core/${place}`);
      await eventually(async () => assert.match(await mainText(page), expected));
      assert.doesNotMatch(await mainText(page), /node missing/);
      await page.getByRole("columnheader", { name: "Last good backup" }).scrollIntoViewIfNeeded();
      await check(page, `volumes-${name}`);
    }
  },

  async "metrics exist without a kubelet, and end with their volume"() {
    const exported = await metrics();
    assert.match(exported, /^keelson_volume_restore_progress_ratio\{namespace="shop",node="silent",.*"orders"\} 0.4$/m);
    assert.match(exported, /^keelson_volume_restore_failed\{.*"search"\} 1$/m);
    assert.match(exported, /^keelson_volume_node_missing\{.*"archive"\} 1$/m);
    assert.match(exported, /^keelson_volume_backup_enabled\{.*"uploads"\} 0$/m);
    kubectl("delete -n shop pvc/archive pv/pvc-archive");
    await eventually(async () => assert.doesNotMatch(await metrics(), /archive/));
  },

  async "a user with the role edit takes a backup of a pod's claims"() {
    const team = manifests("team");
    const names = ["data", "log"];
    apply(
      clusterObject("v1", "Namespace", "team"),
      names.map((name) => team.claim(name, "standard")),
      team.deployment(
        "db",
        { volumeMounts: names.map((name) => ({ name, mountPath: `/${name}` })) },
        { volumes: names.map((name) => ({ name, persistentVolumeClaim: { claimName: name } })) },
      ),
    );
    await eventually(() => inPod("echo first | tee /data/file /log/file"), SLOW);
    editor = await claimPageAs("edit");
    await shows(backupsOf(editor), /This claim has no backups/);
    await backUp(editor, "before-upgrade", { keep: true });
    await shows(row(editor, "group of 2"), /before-upgrade[\d.]+ \w*Bkeptgroup of 2/);
    await api("PATCH", `${TEAM}/volumebackups/before-upgrade/status`, { status: { backup: { inconsistent: true } } });
    await shows(row(editor, "before-upgrade"), /inconsistent/);
    await check(editor, "backups");
  },

  async "a backup is restored as a new claim, but not under a name that is in use"() {
    for (const name of ["log", "copy"]) {
      await press(row(editor, "group of 2"), "Restore as new claim");
      await editor.getByLabel("Name of the new claim").fill(name);
      await press(editor, "Create claim");
    }
    await editor.getByText("The claim log already exists").waitFor();
    await shows(row(editor, "Restore copy-"), /Succeeded/);
    await eventually(() => assert.equal(kubectl("get pvc copy -n team -o jsonpath={.status.phase}"), "Bound"));
  },

  async "a restore says what it replaces, and restores the whole group"() {
    inPod("echo second | tee /data/file /log/file");
    await eventually(async () => assert.ok((await api("GET", `${TEAM}/volumebackups`)).items.some(({ spec, status }) => spec.claimName === "log" && status?.backup)));
    const dialog = editor.getByRole("dialog", { name: "Replace the data of 2 claims?" });
    await press(row(editor, "group of 2"), "Restore");
    await shows(dialog, /backed up together.*(datalog|logdata).*--undo.*pods are deleted.*db-.*The backup of data is inconsistent/s);
    await check(editor, "backups-confirmation");
    await press(dialog, "Cancel");
    assert.equal((await api("GET", `${TEAM}/volumerestores`)).items.length, 1);
    await press(row(editor, "group of 2"), "Restore");
    await press(dialog, "Replace data");
    for (const name of ["data", "log"]) await shows(row(editor, `Restore ${name}-`), /Succeeded/);
    await eventually(() => assert.equal(inPod("cat /data/file /log/file"), "first\nfirst\n"), SLOW);
  },

  async "a backup that fails shows why, as text"() {
    kubectl("annotate namespace team keelson.dev/backup=false");
    await eventually(() => assert.match(keelson("volume", "list", "--namespace", "team"), /^team\/data .* not backed up/m));
    await backUp(editor, "refused");
    await shows(row(editor, "refused"), /Failed.*excluded from backups/);
    await api("PATCH", `${TEAM}/volumebackups/refused/status`, { status: { message: MARKUP } });
    await row(editor, MARKUP).waitFor();
    await editor.setViewportSize({ width: 390, height: 844 });
    await check(editor, "backups-phone");
    assert.ok(await editor.locator(".content").evaluate((content) => content.scrollWidth <= innerWidth), "it fits a phone");
    await editor.close();
  },

  async "a user with the role view sees the backups, and cannot use the buttons"() {
    const page = await claimPageAs("view");
    await shows(row(page, "group of 2"), /before-upgrade/);
    for (const name of ["Back up now", "Restore as new claim", "Restore"]) {
      await eventually(async () => assert.ok(await backupsOf(page).getByRole("button", { name, exact: true }).isDisabled(), name));
    }
  },
};

process.exit(await run(tests));
