// A claim's backups, and the buttons that take and restore them. It uses only what the role `edit` allows.

import { PODS, Refusal, findKind, follow, json, listAll, may, path } from "./api.js";
import { ask, attempt, button, h, redraw } from "./dom.js";
import { local } from "./time.js";
import { badge, linkTo, note, prose, section, since, table } from "./widgets.js";
import { counted, qualified, size } from "./words.js";

/** @typedef {import("./api.js").Thing} Thing */

const API = { group: "keelson.dev", version: "v1" };
const BACKUPS = { ...API, plural: "volumebackups", kind: "VolumeBackup" };
const RESTORES = { ...API, plural: "volumerestores", kind: "VolumeRestore" };
const CLAIMS = { group: "", version: "v1", plural: "persistentvolumeclaims" };
const FIRST_ROWS = 10;
const MAX_ENDED = 3;
// These two are as in `keelson volume`.
const TTL_SECONDS = 24 * 3600;
const CONFIRMATION_MILLISECONDS = 10 * 60 * 1000;
const NAME_FIELD = { name: "name", maxlength: 253, pattern: "[a-z0-9]([a-z0-9.\\-]*[a-z0-9])?", title: "Lowercase letters, digits, dots and hyphens" };

/** @param {Thing} thing @param {string} type */
const conditionOf = (thing, type) => thing.status?.conditions?.find((/** @type {any} */ one) => one.type === type);

/** @param {Thing} thing */
const hasEnded = (thing) => ["Succeeded", "Failed", "Canceled"].includes(thing.status?.phase);

/** False for an imported backup, and for one of an earlier claim with the name. @param {Thing} backup @param {Thing} claim */
const isOf = ({ status }, claim) => !status.backup.locationName && status.backup.repository.endsWith(`/${claim.metadata.uid}`);

/** @param {Thing} backup */
const timeOf = ({ status }) => h("time", { datetime: status.backup.time }, local(status.backup.time));

/** @param {import("./dom.js").Child} text */
const warning = (text) => h("p", { class: "notice slow" }, text);

/** @param {Thing} backup */
const inconsistencyWarning = ({ spec, status }) =>
  status.backup.inconsistent && warning(`The backup of ${spec.claimName} is inconsistent: its files were copied while they changed.`);

/** @param {typeof BACKUPS} kind @param {string} namespace @param {any} spec @param {string} [name] */
function create(kind, namespace, spec, name) {
  const metadata = name ? { name } : { generateName: `${spec.claimName.slice(0, 50).replace(/[.-]+$/, "")}-` };
  const body = { apiVersion: `${kind.group}/${kind.version}`, kind: kind.kind, metadata, spec };
  return json(path(kind, namespace), { method: "POST", body, query: { fieldManager: "keelson-console" } });
}

/** @param {Thing} claim */
async function backUp({ metadata }) {
  const content = [
    h("p", null, "The other claims of its pods are backed up at the same instant, for which the pods pause briefly."),
    h("label", { class: "field" }, "Name (optional)", h("input", NAME_FIELD)),
    h("label", null, h("input", { type: "checkbox", name: "keep" }), "Keep this claim's backup until spec.keep of its VolumeBackup is false"),
  ];
  const typed = await ask(`Back up ${metadata.name}`, content, "Back up");
  if (!typed) return;
  const name = String(typed.get("name"));
  const keep = typed.has("keep") || undefined;
  const ttlSecondsAfterFinished = name || keep ? undefined : TTL_SECONDS;
  await create(BACKUPS, metadata.namespace, { claimName: metadata.name, keep, ttlSecondsAfterFinished }, name);
  return `Backing up ${metadata.name}`;
}

/** @param {string} namespace @param {string} name @returns {Promise<Thing | undefined>} */
const findClaim = (namespace, name) =>
  json(path(CLAIMS, namespace, name)).catch((error) => {
    if (error instanceof Refusal && error.code === 404) return undefined;
    throw error;
  });

/** @param {Thing} backup @param {string} claimName */
const restoreSpec = (backup, claimName) => ({ claimName, source: { volumeBackupName: backup.metadata.name }, ttlSecondsAfterFinished: TTL_SECONDS });

/** @param {Thing} backup */
async function restoreAsNew(backup) {
  const { namespace } = backup.metadata;
  const { capacityBytes, storageClassName } = backup.status.backup;
  const content = [
    h("p", null, `Creates a claim with ${size(capacityBytes)} of StorageClass ${storageClassName}, and with the data of `, timeOf(backup), "."),
    h("p", null, `${backup.spec.claimName} and its pods do not change.`),
    inconsistencyWarning(backup),
    h("label", { class: "field" }, "Name of the new claim", h("input", { ...NAME_FIELD, required: true })),
  ];
  const typed = await ask("Restore as a new claim", content, "Create claim");
  if (!typed) return;
  const name = String(typed.get("name"));
  if (await findClaim(namespace, name)) throw new Error(`The claim ${name} already exists. Choose another name.`);
  await create(RESTORES, namespace, restoreSpec(backup, name));
  return `Restoring the new claim ${name}`;
}

/** The backups of the same instant, one for each claim. @param {Thing} backup */
async function groupOf(backup) {
  const { group, locationName } = backup.status.backup;
  if (!group) return [backup];
  const all = await listAll(path(BACKUPS, backup.metadata.namespace));
  const members = all.filter(({ status }) => status?.backup?.group?.id === group.id && status.backup.locationName === locationName);
  return [...new Map([...members, backup].map((member) => [member.spec.claimName, member])).values()];
}

/** @param {string} namespace @param {string[]} claims */
async function podsUsing(namespace, claims) {
  const usesOne = (/** @type {Thing} */ { metadata, spec }) =>
    spec.volumes?.some((/** @type {any} */ { name, ephemeral, persistentVolumeClaim }) =>
      claims.includes(ephemeral ? `${metadata.name}-${name}` : persistentVolumeClaim?.claimName),
    );
  const pods = await listAll(path(PODS, namespace));
  return pods.filter((pod) => usesOne(pod) && !["Succeeded", "Failed"].includes(pod.status?.phase));
}

/** What a restore does. @param {Thing} backup @param {{ member: Thing, claim?: Thing }[]} targets @param {Thing[]} pods */
function consequences(backup, targets, pods) {
  const groupSize = backup.status.backup.group?.size ?? 1;
  const claims = targets.map(({ member, claim }) => {
    const remark = claim ? !isOf(member, claim) && ", from the backup of another claim with this name" : ", which is created again";
    return h("li", null, member.spec.claimName, remark);
  });
  const deleted = pods.map(({ metadata }) =>
    h("li", null, metadata.name, !metadata.ownerReferences?.length && ", which has no controller and does not return"),
  );
  return [
    h("p", null, targets.length > 1 ? "These claims were backed up together, and return" : "This claim returns", " to the data of ", timeOf(backup), ":"),
    h("ul", null, claims),
    h("p", null, prose("The present data is set aside on its node for up to 7 days. Until then, `keelson volume restore --undo` returns to it.")),
    pods.length > 0 && [
      h("p", null, "These pods are deleted, regardless of disruption budgets. New ones wait until the data is complete:"),
      h("ul", null, deleted),
    ],
    targets.length < groupSize &&
      warning(`${groupSize} claims were backed up together, but only ${targets.length} of their backups can be restored now, so their data may not match.`),
    targets.map(({ member }) => inconsistencyWarning(member)),
  ];
}

/** @param {Thing} backup */
async function restoreInPlace(backup) {
  const { namespace } = backup.metadata;
  const members = await groupOf(backup);
  const names = members.map(({ spec }) => spec.claimName);
  const targets = await Promise.all(members.map(async (member) => ({ member, claim: await findClaim(namespace, member.spec.claimName) })));
  const content = consequences(backup, targets, await podsUsing(namespace, names));
  if (!(await ask(`Replace the data of ${counted(names.length, "claim")}?`, content, "Replace data", { isDangerous: true }))) return;
  const notAfter = new Date(Date.now() + CONFIRMATION_MILLISECONDS).toISOString().replace(/\.\d+/, "");
  // If a request fails, the group stays incomplete, and none of its restores starts.
  const group = names.length > 1 ? { name: crypto.getRandomValues(new Uint32Array(2)).join("-"), size: names.length } : undefined;
  for (const { member, claim } of targets) {
    const overwrite = claim && { notAfter, keepData: true, claimUID: claim.metadata.uid };
    await create(RESTORES, namespace, { ...restoreSpec(member, member.spec.claimName), group, overwrite });
  }
  return `Restoring ${names.join(", ")}`;
}

/** @param {Thing} restore */
async function cancel({ metadata, spec }) {
  const content = [
    h("p", null, "The claim keeps the data that it had before, and its pods can start."),
    spec.group && h("p", null, "The restores of its group are given up too, unless one has finished. That claim then keeps its restored data."),
  ];
  if (!(await ask(`Give up the restore of ${spec.claimName}?`, content, "Give up", { isDangerous: true }))) return;
  const body = { spec: { cancel: true } };
  await json(path(RESTORES, metadata.namespace, metadata.name), { method: "PATCH", body, type: "application/merge-patch+json" });
}

/** @param {Thing} backup @param {Thing} claim */
function remarks(backup, claim) {
  const { group, inconsistent } = backup.status.backup;
  const kept = conditionOf(backup, "Kept");
  return [
    kept?.status === "True" ? badge("kept", "good") : backup.spec.keep && badge(kept ? "not kept" : "not kept yet", "slow"),
    inconsistent && badge("inconsistent", "slow"),
    group && badge(`group of ${group.size}`, ""),
    !isOf(backup, claim) && badge(conditionOf(backup, "Imported") ? "imported" : "of an earlier claim", ""),
  ];
}

/** @param {Thing} operation */
function stateOf(operation) {
  const { phase = "Pending", progress } = operation.status ?? {};
  if (hasEnded(operation)) return badge(phase, phase === "Succeeded" ? "good" : phase === "Failed" ? "bad" : "");
  if (phase === "Running" && conditionOf(operation, "Progressing")?.status === "False") return badge("Blocked", "bad");
  return badge(progress?.totalBytes ? `${phase} ${Math.floor((100 * progress.bytesDone) / progress.totalBytes)}%` : phase, "slow");
}

/** The unfinished and the last few ended ones. A backup that has succeeded is in the other table. @param {string} claim @param {Thing[]} backups @param {Thing[]} restores */
function operationsOf(claim, backups, restores) {
  const names = new Set(backups.map(({ metadata }) => metadata.name));
  const isOwn = (/** @type {Thing} */ { spec }) => spec.claimName === claim || names.has(spec.source.volumeBackupName);
  const groups = new Set(restores.filter(isOwn).flatMap(({ spec }) => spec.group?.name ?? []));
  const all = [
    ...backups.filter(({ spec, status }) => !spec.existingID && status?.phase !== "Succeeded"),
    ...restores.filter((restore) => isOwn(restore) || groups.has(restore.spec.group?.name)),
  ].sort((a, b) => b.metadata.creationTimestamp.localeCompare(a.metadata.creationTimestamp));
  return [...all.filter((one) => !hasEnded(one)), ...all.filter(hasEnded).slice(0, MAX_ENDED)];
}

/** For the page of a claim. @param {import("./api.js").Kind} kind @param {Thing} claim @param {AbortSignal} signal */
export function backupSection(kind, claim, signal) {
  if (kind.group || kind.kind !== "PersistentVolumeClaim" || !findKind(BACKUPS.plural, API.group)) return null;
  const { namespace, name } = claim.metadata;
  const element = h("div");
  /** @type {Map<string, Thing>} */
  const backups = new Map();
  /** @type {Map<string, Thing>} */
  const restores = new Map();
  /** @type {Map<string, string>} */
  const errors = new Map();
  const denied = new Set();
  let isLoaded = false;
  let showsAll = false;

  /** @param {string} text @param {string} verb @param {typeof BACKUPS} on @param {() => Promise<unknown>} act */
  const action = (text, verb, on, act) => {
    const isDenied = denied.has(`${verb} ${on.plural}`);
    return button(text, () => attempt(act), { disabled: isDenied, title: isDenied && `You do not have permission to ${verb} ${on.plural}.` });
  };
  const backupCells = (/** @type {Thing} */ backup) => [
    timeOf(backup),
    linkTo(BACKUPS.kind, namespace, backup.metadata.name),
    size(backup.status.backup.sizeBytes),
    h("div", { class: "actions" }, remarks(backup, claim)),
    h(
      "div",
      { class: "actions" },
      action("Restore as new claim", "create", RESTORES, () => restoreAsNew(backup)),
      action("Restore", "create", RESTORES, () => restoreInPlace(backup)),
    ),
  ];
  const operationCells = (/** @type {Thing} */ operation) => {
    const { metadata, spec, status } = operation;
    const isRestore = !!spec.source;
    return [
      since(metadata.creationTimestamp),
      [isRestore ? "Restore " : "Backup ", linkTo((isRestore ? RESTORES : BACKUPS).kind, namespace, metadata.name)],
      linkTo("PersistentVolumeClaim", namespace, spec.claimName),
      stateOf(operation),
      h("div", { class: "actions" }, status?.message, isRestore && !hasEnded(operation) && action("Give up", "patch", RESTORES, () => cancel(operation))),
    ];
  };
  const showAll = () => {
    showsAll = true;
    draw();
  };
  const draw = () => {
    const stored = [...backups.values()].filter(({ status }) => status?.backup);
    stored.sort((a, b) => b.status.backup.time.localeCompare(a.status.backup.time));
    const shown = showsAll ? stored : stored.slice(0, FIRST_ROWS);
    const operations = operationsOf(name, [...backups.values()], [...restores.values()]);
    redraw(
      element,
      section(
        "Backups",
        [...new Set(errors.values())].map(warning),
        h("p", { class: "actions" }, action("Back up now", "create", BACKUPS, () => backUp(claim))),
        operations.length > 0 && table(["Started", "Operation", "Claim", "State", "Message"], operations, operationCells),
        shown.length > 0 && table(["Time", "Backup", "Size", "Notes", "Actions"], shown, backupCells),
        isLoaded && !stored.length && note("This claim has no backups."),
        shown.length < stored.length && button(`Show all ${stored.length}`, showAll),
      ),
    );
  };

  /** @param {typeof BACKUPS} of @param {Map<string, Thing>} things @param {string} [fieldSelector] */
  const watch = (of, things, fieldSelector) => {
    const warn = (/** @type {string} */ text) => {
      if (text) errors.set(of.plural, text);
      else errors.delete(of.plural);
      draw();
    };
    /** @type {import("./api.js").Follower} */
    const follower = {
      page(list, isFirst, isLast) {
        if (isFirst) things.clear();
        for (const thing of list.items ?? []) things.set(qualified(thing), thing);
        isLoaded ||= isLast && of === BACKUPS;
        draw();
      },
      event(type, thing) {
        if (type === "DELETED") things.delete(qualified(thing));
        else things.set(qualified(thing), thing);
        draw();
      },
      lost: () => warn("Connection lost, reconnecting. The backups may be out of date."),
      back: () => warn(""),
    };
    follow(path(of, namespace), { query: { fieldSelector }, signal }, follower).catch((error) => warn(error.message));
  };
  watch(BACKUPS, backups, `spec.claimName=${name}`);
  // A restore into a new claim, or of another claim of the group, has another claim's name.
  watch(RESTORES, restores);
  for (const { verb, on } of [
    { verb: "create", on: BACKUPS },
    { verb: "create", on: RESTORES },
    { verb: "patch", on: RESTORES },
  ]) {
    may(verb, on, namespace).then((isAllowed) => {
      if (!isAllowed) denied.add(`${verb} ${on.plural}`);
      draw();
    });
  }
  return element;
}
