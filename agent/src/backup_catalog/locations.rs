//! Resolves the BackupLocations into Secrets, and turns the cluster's own location into one when it is replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api::Object as _;
use api::core::v1::Secret;
use api::meta::ObjectMeta;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use client::TypedObject;
use jiff::Timestamp;
use keelson_api::backup_location::{BackupLocationSpec, MAX_NAMESPACES, READY, S3Server};
use keelson_host::backups::passphrase::Passphrase;
use keelson_host::backups::repositories::Repositories;
use keelson_host::backups::volume_key;
use keelson_host::cluster::api::{ApiClient, is_already_exists};
use keelson_host::cluster::config_store::StoredConfig;
use keelson_host::cluster::volume_backups::{self, VolumeBackupAccess};
use keelson_host::config::HttpProxy;
use keelson_host::config::backup::S3Url;
use keelson_host::config::volume_backup::{SUBDIRECTORY, backup_destination, parent_prefix};
use keelson_host::system::block_on;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use volume_backup::secrets::{self, DESTINATION_KEY, LOCATION_SECRET_PREFIX, MASTER_KEY};
use volume_backup::{Destination, RepositoryPath, ResticError, S3Destination};

use super::{Shared, message};

const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
/// The cluster's own location as it was last seen, in the form of a location's Secret.
const LAST_SEEN_SECRET: &str = "keelson-last-backup-location";
/// In a location's Secret: a digest of the passphrase or key from which [`MASTER_KEY`] was found and tested.
const ORIGIN_KEY: &str = "origin";
/// No event announces a change of an administrator's Secret, or of the bucket.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
const FIRST_RETRY: Duration = Duration::from_secs(5);
/// The most that a BackupImport can name.
const MAX_NAME_LENGTH: usize = 63;

type BackupLocation = TypedObject<BackupLocationSpec>;
type SecretData = BTreeMap<String, String>;

#[derive(Default, PartialEq)]
pub(super) struct Locations {
    /// With the key in `s3Config`. `None` while volume backups are off.
    pub own: Option<VolumeBackupAccess>,
    pub others: BTreeMap<String, Location>,
}

impl Locations {
    /// When another key was last in use for the own location.
    pub fn last_key_change(&self) -> Option<Timestamp> {
        let own = self.own.as_ref()?;
        let until = |location: &Location| {
            let access = location.access.as_ref()?;
            let is_same_place = access.destination.base_url() == own.destination.base_url();
            location
                .own_until
                .filter(|_| is_same_place && access.master_key != own.master_key)
        };
        self.others.values().filter_map(until).max()
    }
}

#[derive(PartialEq)]
pub(super) struct Location {
    /// `None` unless it is ready.
    pub access: Option<VolumeBackupAccess>,
    /// Set if it has the cluster's own backups, which are older than this.
    pub own_until: Option<Timestamp>,
}

pub(super) struct Resolver {
    shared: Arc<Shared>,
    due: Instant,
    retry_delay: Duration,
    reported: Option<Vec<String>>,
}

impl Resolver {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            due: Instant::now(),
            retry_delay: FIRST_RETRY,
            reported: None,
        }
    }

    pub fn poll(&mut self) -> Result<()> {
        if !self.shared.is_leader.load(Ordering::Relaxed) {
            self.reported = None;
            return Ok(());
        }
        if self.shared.have_locations_changed.swap(false, Ordering::Relaxed) {
            self.retry_delay = FIRST_RETRY;
        } else if Instant::now() < self.due {
            return Ok(());
        }
        self.due = Instant::now();
        let outcome = self.resolve_all();
        let problem = outcome.as_ref().err().map(message);
        let problem = problem.map(|cause| format!("cannot resolve the backup locations: {cause}"));
        self.shared
            .report("locations", Vec::from_iter(problem), &mut self.reported)?;
        let locations = outcome?;
        if locations.others.values().all(|location| location.access.is_some()) {
            self.due = Instant::now() + RESYNC_INTERVAL;
        } else {
            self.due = Instant::now() + self.retry_delay;
            self.retry_delay = RESYNC_INTERVAL.min(self.retry_delay * 2);
        }
        let mut published = self.shared.locations.lock();
        if published.as_deref() != Some(&locations) {
            *published = Some(Arc::new(locations));
        }
        Ok(())
    }

    fn resolve_all(&self) -> Result<Locations> {
        let api = &(self.shared.connect)()?;
        let mut locations = Locations {
            own: block_on(volume_backups::read_optional(api))??,
            others: BTreeMap::new(),
        };
        // First, so that the catalog never sees the new location without the previous one.
        if let Some(own) = &locations.own {
            preserve_previous(api, own)?;
        }
        // A local cluster has none.
        let mut config = None;
        if let Some(stored) = block_on(StoredConfig::read(api))?? {
            let mut current = stored.current.config;
            current.backup = block_on(stored.current.sealed.backup.load(api))??;
            config = Some(current);
        }
        if let Some((own, destination)) = locations.own.as_mut().zip(config.as_ref().and_then(backup_destination))
            && own.destination.base_url() == destination.base_url()
        {
            own.destination = destination;
        }
        let proxy = config.and_then(|config| config.effective_proxy());
        for object in block_on(api.list_custom::<BackupLocationSpec>(""))?? {
            let outcome = resolve(api, &object, proxy.as_ref());
            self.write_status(&object, &outcome)?;
            let created = object.metadata.creation_timestamp.as_ref().map(|time| time.0);
            let location = Location {
                access: outcome.ok().map(|(access, _)| access),
                own_until: created.filter(|_| object.spec.list_for_owners),
            };
            locations.others.insert(object.name().to_owned(), location);
        }
        let of_type = format!("{SECRETS}?fieldSelector=type%3D{}", secrets::TYPE);
        for secret in block_on(api.list_objects::<Secret>(&of_type))?? {
            let location = secret.name().strip_prefix(LOCATION_SECRET_PREFIX);
            if location.is_some_and(|name| !locations.others.contains_key(name)) {
                block_on(api.delete(&format!("{SECRETS}/{}", secret.name())))??;
            }
        }
        Ok(locations)
    }

    fn write_status(&self, object: &BackupLocation, outcome: &Result<(VolumeBackupAccess, Vec<String>)>) -> Result<()> {
        let mut status = object.status.clone();
        status.observed_generation = object.metadata.generation;
        let (reason, text) = match outcome {
            Ok((_, namespaces)) => {
                status.namespaces = namespaces.iter().take(MAX_NAMESPACES).cloned().collect();
                ("Readable", format!("{} namespace(s) have backups", namespaces.len()))
            }
            Err(error) => ("Unreadable", message(error)),
        };
        status
            .conditions
            .set(READY, outcome.is_ok(), reason, &text, Timestamp::now());
        if status != object.status {
            let objects = self.shared.client.custom::<BackupLocationSpec>();
            self.shared.runtime.block_on(objects.update_status(object, &status))?;
        }
        Ok(())
    }
}

/// Also returns the location's namespaces. The Secret stays after a failure, because a restore may be using it.
fn resolve(
    api: &ApiClient,
    object: &BackupLocation,
    proxy: Option<&HttpProxy>,
) -> Result<(VolumeBackupAccess, Vec<String>)> {
    let spec = &object.spec;
    if let Some(fault) = &object.fault {
        bail!("{fault}; upgrade the control-plane nodes");
    }
    ensure!(
        object.name().len() <= MAX_NAME_LENGTH,
        "the name is longer than {MAX_NAME_LENGTH} characters"
    );
    let given = read_secret(api, &spec.secret_name)?;
    let given = given.with_context(|| format!("the Secret kube-system/{} does not exist", spec.secret_name))?;
    let destination = destination(spec, &given, proxy)?;
    let name = format!("{LOCATION_SECRET_PREFIX}{}", object.name());
    let stored = read_secret(api, &name)?.unwrap_or_default();
    let key = given.get("volumeKey");
    let passphrase = given.get("passphrase");
    let origin = digest(&json!([spec.url, key, passphrase]));
    // The cluster backups that the passphrase opens may have expired since.
    let tested_key = stored
        .get(MASTER_KEY)
        .filter(|_| stored.get(ORIGIN_KEY) == Some(&origin));
    let master_key = match (tested_key.or(key), passphrase) {
        (Some(key), _) => key.clone(),
        (None, Some(text)) => volume_key::find(&destination, &Passphrase::new(text.clone()))?,
        (None, None) => bail!("the Secret {} has neither passphrase nor volumeKey", spec.secret_name),
    };
    let access = VolumeBackupAccess {
        destination,
        master_key,
    };
    let repositories = Repositories::named(object.name(), access.clone());
    let namespaces = repositories.namespaces()?;
    // After a change of the key alone, most repositories there can have the new one.
    if tested_key.is_none() && !spec.list_for_owners {
        repositories.check_key().map_err(|error| {
            if !matches!(error.downcast_ref(), Some(ResticError::WrongPassword)) {
                return error;
            }
            let field = if key.is_some() { "volumeKey" } else { "passphrase" };
            anyhow!(
                "the {field} in the Secret kube-system/{} does not open the backups",
                spec.secret_name
            )
        })?;
    }
    let mut data = secret_data(&access);
    data.insert(ORIGIN_KEY.to_owned(), origin);
    if data != stored {
        write_secret(api, &name, secrets::TYPE, &data)?;
    }
    Ok((access, namespaces))
}

fn destination(spec: &BackupLocationSpec, secret: &SecretData, proxy: Option<&HttpProxy>) -> Result<Destination> {
    let Some(server) = &spec.s3 else {
        ensure!(spec.url.starts_with('/'), "url: expected an absolute path");
        let folder = spec.url.trim_end_matches('/');
        return Ok(Destination::Directory(format!("{folder}/{SUBDIRECTORY}")));
    };
    let url: S3Url = spec.url.parse().map_err(anyhow::Error::msg).context("url")?;
    let required = |key: &str| {
        let value = secret.get(key).cloned();
        value.with_context(|| format!("the Secret {} has no {key}", spec.secret_name))
    };
    let own_proxy = secret.get("proxyURL").map(|url| HttpProxy {
        url: url.clone(),
        no_proxy: Vec::from_iter(
            secret
                .get("noProxy")
                .iter()
                .flat_map(|hosts| hosts.split(','))
                .map(String::from),
        ),
    });
    let proxy = own_proxy.or_else(|| proxy.cloned());
    Ok(Destination::S3(Box::new(S3Destination {
        endpoint: server.endpoint.clone(),
        region: server.region.clone().unwrap_or_else(|| "us-east-1".to_owned()),
        prefix: url.key(&format!("{SUBDIRECTORY}/")),
        bucket: url.bucket,
        access_key_id: required("accessKeyId")?,
        secret_access_key: required("secretAccessKey")?,
        ca: server.ca.clone(),
        virtual_hosted_style: server.virtual_hosted_style,
        proxy_url: proxy.as_ref().map(|proxy| proxy.url.clone()),
        no_proxy: proxy.map(|proxy| proxy.no_proxy).unwrap_or_default(),
    })))
}

/// The record changes last, so an interruption repeats the rest, and a location that was deleted does not return.
fn preserve_previous(api: &ApiClient, own: &VolumeBackupAccess) -> Result<()> {
    let seen = read_secret(api, LAST_SEEN_SECRET)?.unwrap_or_default();
    let current = secret_data(own);
    if seen == current {
        return Ok(());
    }
    let destination = seen
        .get(DESTINATION_KEY)
        .and_then(|text| serde_json::from_str(text).ok());
    let previous = destination.zip(seen.get(MASTER_KEY).cloned());
    let previous = previous.map(|(destination, master_key)| VolumeBackupAccess {
        destination,
        master_key,
    });
    if let Some(previous) = previous.filter(|previous| identity(previous) != identity(own)) {
        let (name, spec, data) = as_location(&previous);
        write_secret(api, &spec.secret_name, "Opaque", &data)?;
        let metadata = ObjectMeta {
            name: Some(name.clone()),
            ..ObjectMeta::default()
        };
        match block_on(api.create_custom(&metadata, &spec))? {
            Err(error) if !is_already_exists(&error) => return Err(error),
            _ => tracing::info!("the earlier volume backups are now in the BackupLocation {name}"),
        }
    }
    write_secret(api, LAST_SEEN_SECRET, "Opaque", &current)
}

/// The same for other S3 credentials.
pub(super) fn identity(access: &VolumeBackupAccess) -> String {
    digest(&json!([access.destination.base_url(), access.master_key]))
}

/// The name, the spec and the Secret of a BackupLocation that resolves to `access`.
fn as_location(access: &VolumeBackupAccess) -> (String, BackupLocationSpec, SecretData) {
    let name = format!("previous-{:.8}", identity(access));
    let mut spec = BackupLocationSpec {
        secret_name: format!("keelson-backups-{name}"),
        list_for_owners: true,
        ..BackupLocationSpec::default()
    };
    let mut data = SecretData::from([("volumeKey".to_owned(), access.master_key.clone())]);
    match &access.destination {
        Destination::Directory(path) => spec.url = path.strip_suffix(SUBDIRECTORY).unwrap_or(path).to_owned(),
        Destination::S3(s3) => {
            spec.url = format!("s3://{}/{}", s3.bucket, parent_prefix(s3));
            spec.s3 = Some(S3Server {
                endpoint: s3.endpoint.clone(),
                region: Some(s3.region.clone()),
                ca: s3.ca.clone(),
                virtual_hosted_style: s3.virtual_hosted_style,
            });
            data.insert("accessKeyId".to_owned(), s3.access_key_id.clone());
            data.insert("secretAccessKey".to_owned(), s3.secret_access_key.clone());
            if let Some(url) = &s3.proxy_url {
                data.insert("proxyURL".to_owned(), url.clone());
                data.insert("noProxy".to_owned(), s3.no_proxy.join(","));
            }
        }
    }
    (name, spec, data)
}

fn digest(value: &Value) -> String {
    format!("{:x}", Sha256::digest(value.to_string()))
}

fn secret_data(access: &VolumeBackupAccess) -> SecretData {
    SecretData::from([
        (MASTER_KEY.to_owned(), access.master_key.clone()),
        (DESTINATION_KEY.to_owned(), json!(access.destination).to_string()),
    ])
}

/// Without empty values, and without the line ending that a value from a file has.
fn read_secret(api: &ApiClient, name: &str) -> Result<Option<SecretData>> {
    ensure!(RepositoryPath::is_segment(name), "{name:?} is not the name of a Secret");
    let Some(secret) = block_on(api.get_object::<Secret>(&format!("{SECRETS}/{name}")))?? else {
        return Ok(None);
    };
    let mut data = SecretData::new();
    for (key, value) in secret.data.unwrap_or_default() {
        let text = String::from_utf8_lossy(&value.0);
        data.insert(key, text.trim_end_matches(['\r', '\n']).to_owned());
    }
    data.retain(|_, value| !value.is_empty());
    Ok(Some(data))
}

fn write_secret(api: &ApiClient, name: &str, r#type: &str, data: &SecretData) -> Result<()> {
    let encoded = BTreeMap::from_iter(data.iter().map(|(key, value)| (key, BASE64_STANDARD.encode(value))));
    block_on(api.upsert(SECRETS, name, json!({"type": r#type, "data": encoded})))?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(prefix: &str, proxy_url: Option<&str>) -> Destination {
        Destination::S3(Box::new(S3Destination {
            endpoint: "https://s3.example".into(),
            region: "north".into(),
            bucket: "b".into(),
            prefix: prefix.into(),
            access_key_id: "id".into(),
            secret_access_key: "hush".into(),
            ca: Some("pem".into()),
            virtual_hosted_style: true,
            proxy_url: proxy_url.map(String::from),
            no_proxy: Vec::from_iter(proxy_url.map(|_| ".example".to_owned())),
        }))
    }

    #[test]
    fn previous_location_resolves_to_what_it_replaces_and_shows_no_secret() {
        for previous in [
            Destination::Directory("/srv/volumes/volumes".into()),
            bucket("volumes/", None),
            bucket("prod/volumes/", Some("http://user:hush@proxy.example:3128")),
        ] {
            let access = VolumeBackupAccess {
                destination: previous.clone(),
                master_key: "hush".into(),
            };
            let (_, spec, data) = as_location(&access);
            assert!(destination(&spec, &data, None).unwrap() == previous, "{spec:?}");
            assert!(!json!(spec).to_string().contains("hush"), "{spec:?}");
        }
    }

    #[test]
    fn incomplete_location_is_refused() {
        for (url, has_server, expected) in [
            ("srv", false, "absolute path"),
            ("s3://b/../a", true, "expected s3://"),
            ("s3://b", true, "has no accessKeyId"),
        ] {
            let spec = BackupLocationSpec {
                url: url.into(),
                s3: has_server.then(S3Server::default),
                ..BackupLocationSpec::default()
            };
            let error = destination(&spec, &SecretData::new(), None).err().unwrap();
            assert!(message(&error).contains(expected), "{error:#}");
        }
    }
}
