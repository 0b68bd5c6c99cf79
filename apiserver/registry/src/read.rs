//! Get and list.

use std::sync::Arc;

use api::{Error, FieldError, GroupKind};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use store::{ListQuery, ReadAt, Revision, StoreEntry, StoreError};
use types::errors::store_error;
use types::options::ListOptions;

use super::select::SelectionPredicate;
use super::{AuthorizedRequest, Registry, ServedResource, conversion_cache, redaction, shared_conversion};

/// Entries read at a time when a selector may filter out any number of them.
const LIST_CHUNK_SIZE: usize = 500;

pub struct ListPage {
    /// In key order.
    pub entries: Vec<Arc<StoreEntry>>,
    /// The revision of the list's snapshot.
    pub revision: Revision,
    /// Token for the next page, empty at the end.
    pub continue_: String,
    /// Number of remaining items, if known.
    pub remaining: Option<usize>,
}

const TOKEN_VERSION: &str = "meta.k8s.io/v1";

#[derive(Debug, Serialize, Deserialize)]
#[serde(default)]
#[derive(Default)]
struct ContinueToken {
    v: String,
    rv: i64,
    start: String,
}

impl Registry {
    /// Gets one object.
    ///
    /// # Errors
    /// 404; 400 for a bad resourceVersion; store errors.
    pub async fn get(&self, access: &AuthorizedRequest, resource_version: &str) -> Result<Arc<StoreEntry>, Error> {
        let at = match parse_revision(resource_version)? {
            None => ReadAt::Latest,
            Some(0) => ReadAt::Any,
            Some(revision) => ReadAt::AtLeast(revision),
        };
        if access.kind.strategy.is_computed() {
            let mut computed = self.computed_entries(&access.kind).await?.into_iter();
            return computed
                .find(|entry| *entry.key == *access.key())
                .ok_or_else(|| access.not_found());
        }
        let entry = self.store.get(&access.key(), at).await.map_err(store_error)?;
        let entry = entry.ok_or_else(|| access.not_found())?;
        let entry = self.convert_entry(&access.kind, entry).await?;
        Ok(match redaction::applies_to(access) {
            true => redaction::redact_pod(&entry),
            false => entry,
        })
    }

    /// Lists a collection or one page of it.
    ///
    /// # Errors
    /// 400 or 422 for bad options, 410 for a compacted revision; store errors.
    pub async fn list(&self, access: &AuthorizedRequest, options: &ListOptions) -> Result<ListPage, Error> {
        let mut page = self.list_unredacted(access, options).await?;
        if redaction::applies_to(access) {
            page.entries
                .iter_mut()
                .for_each(|entry| *entry = redaction::shared_redacted_pod(entry));
        }
        Ok(page)
    }

    /// The entries for a watch's initial events, and their revision. The watch converts and redacts them as it sends
    /// them. Those that may need a webhook are not filtered yet.
    pub(super) async fn initial_entries(
        &self,
        access: &AuthorizedRequest,
        prefix: &str,
        options: &ListOptions,
    ) -> Result<(Vec<Arc<StoreEntry>>, Revision), Error> {
        if !conversion_cache::may_be_needed(&access.kind) {
            let page = self.list_unredacted(access, options).await?;
            return Ok((page.entries, page.revision));
        }
        let (at, _) = self.list_start(options)?;
        let query = ListQuery {
            prefix,
            start_after: None,
            limit: 0,
            at,
        };
        let list = self.store.list(query).await.map_err(store_error)?;
        Ok((list.entries, list.revision))
    }

    async fn list_unredacted(&self, access: &AuthorizedRequest, options: &ListOptions) -> Result<ListPage, Error> {
        let filter = SelectionPredicate::parse(&access.kind, &options.label_selector, &options.field_selector)?;
        validate_list_options(options)?;
        if access.kind.strategy.is_computed() {
            let mut entries = self.computed_entries(&access.kind).await?;
            entries.retain(|entry| filter.matches(&entry.value));
            return Ok(ListPage {
                entries,
                revision: self.store.revision(),
                continue_: String::new(),
                remaining: None,
            });
        }
        let prefix = filter.prefix(access);
        let (at, start) = self.list_start(options)?;
        let start = start.map(|start| Arc::<str>::from(format!("{}{start}", access.kind.prefix)));
        let unfiltered = filter.is_empty();
        let wanted = options.limit;
        let mut page = ListPage {
            entries: Vec::new(),
            revision: 0,
            continue_: String::new(),
            remaining: None,
        };
        let mut query_at = at;
        let mut after = start;
        loop {
            let limit = match (wanted, unfiltered) {
                (0, _) => 0,
                (n, true) => n,
                (n, false) => n.max(LIST_CHUNK_SIZE),
            };
            let query = ListQuery {
                prefix: &prefix,
                start_after: after.as_deref(),
                limit,
                at: query_at,
            };
            let listed = match filter.topic() {
                Some(topic) => self.store.list_topic(query, topic).await,
                None => self.store.list(query).await,
            };
            let listed = listed.map_err(|error| list_error(error, !options.continue_.is_empty()))?;
            page.revision = listed.revision;
            // Later chunks must come from the same snapshot.
            query_at = ReadAt::Exact(listed.revision);
            let total = listed.entries.len();
            let mut taken = 0;
            let mut entries = listed.entries;
            if conversion_cache::may_be_needed(&access.kind) {
                shared_conversion::convert_missing(self.catalog.webhooks(), &access.kind, entries.clone()).await?;
                for entry in &mut entries {
                    *entry = shared_conversion::converted(&access.kind, entry);
                }
            }
            for entry in entries {
                if wanted > 0 && page.entries.len() == wanted {
                    break;
                }
                taken += 1;
                if wanted > 0 {
                    after = Some(entry.key.clone());
                }
                if unfiltered || filter.matches(&entry.value) {
                    page.entries.push(entry);
                }
            }
            let more = listed.more || taken < total;
            if !more {
                return Ok(page);
            }
            if wanted > 0 && page.entries.len() == wanted {
                let start = after
                    .as_deref()
                    .and_then(|key| key.strip_prefix(access.kind.prefix.as_str()))
                    .unwrap_or_default();
                page.continue_ = encode_continue(i64::try_from(listed.revision).unwrap_or(-1), start);
                page.remaining = unfiltered.then_some(listed.remaining);
                return Ok(page);
            }
        }
    }

    /// All objects of a computed kind, as store entries.
    async fn computed_entries(&self, kind: &ServedResource) -> Result<Vec<Arc<StoreEntry>>, Error> {
        let objects = kind.strategy.computed(&*self.store, Timestamp::now()).await?;
        let entry = |object: &Value| {
            let message = api::codec::value_to_proto(kind.info.message, object).map_err(Error::internal)?;
            let key = kind.key("", types::meta::text(object, "name")).into();
            let revision = self.store.revision();
            Ok(Arc::new(StoreEntry::new(key, revision, revision, message.into(), None)))
        };
        objects.iter().map(entry).collect()
    }

    /// A token that continues at the latest revision, for a list that failed because its token's revision was
    /// compacted.
    pub fn inconsistent_token(error: &Error, options: &ListOptions) -> Option<String> {
        let token = decode_continue(&options.continue_).ok()?;
        (error.code == 410).then(|| encode_continue(-1, &token.start))
    }

    /// The read's consistency, and the key (without the kind's prefix) to start after.
    fn list_start(&self, options: &ListOptions) -> Result<(ReadAt, Option<String>), Error> {
        if !options.continue_.is_empty() {
            let token = decode_continue(&options.continue_)?;
            if !matches!(&*options.resource_version, "" | "0") {
                return Err(Error::bad_request(
                    "specifying resource version is not allowed when using continue",
                ));
            }
            let at = u64::try_from(token.rv).map_or(ReadAt::Latest, ReadAt::Exact);
            return Ok((at, Some(token.start)));
        }
        let revision = parse_revision(&options.resource_version)?;
        let at = match (revision, options.resource_version_match.as_str()) {
            (None, _) => ReadAt::Latest,
            (Some(0), _) => ReadAt::Any,
            (Some(revision), "Exact") => ReadAt::Exact(revision),
            // As in the API before resourceVersionMatch existed.
            (Some(revision), "") if options.limit > 0 => ReadAt::Exact(revision),
            (Some(revision), _) => ReadAt::AtLeast(revision),
        };
        Ok((at, None))
    }
}

/// `None` for an empty string.
///
/// # Errors
/// 400 if it is not a revision.
pub(crate) fn parse_revision(text: &str) -> Result<Option<Revision>, Error> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|_| {
        Error::bad_request(format!(
            "invalid resource version: resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax"
        ))
    })
}

/// Rejects invalid combinations of list options.
fn validate_list_options(options: &ListOptions) -> Result<(), Error> {
    const FIELD: &str = "resourceVersionMatch";
    let matched = options.resource_version_match.as_str();
    let mut faults = Vec::new();
    if !matched.is_empty() {
        let mut forbid = |is: bool, why: &str| {
            if is {
                faults.push(FieldError::forbidden(FIELD, why));
            }
        };
        forbid(
            options.resource_version.is_empty(),
            "resourceVersionMatch is forbidden unless resourceVersion is provided",
        );
        forbid(
            !options.continue_.is_empty(),
            "resourceVersionMatch is forbidden when continue is provided",
        );
        if !matches!(matched, "Exact" | "NotOlderThan") {
            faults.push(FieldError::not_supported(
                FIELD,
                matched,
                &["Exact", "NotOlderThan", ""],
            ));
        }
        if matched == "Exact" && options.resource_version == "0" {
            let why = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
            faults.push(FieldError::forbidden(FIELD, why));
        }
    }
    if options.send_initial_events.is_some() {
        let why = "sendInitialEvents is forbidden for list";
        faults.push(FieldError::forbidden("sendInitialEvents", why));
    }
    check_option_errors(faults)
}

/// 422 if there are any errors in list or watch options.
pub(super) fn check_option_errors(faults: Vec<FieldError>) -> Result<(), Error> {
    if faults.is_empty() {
        return Ok(());
    }
    Err(Error::invalid(
        &GroupKind::new("meta.k8s.io", "ListOptions"),
        "",
        faults,
    ))
}

fn list_error(error: StoreError, continued: bool) -> Error {
    match error {
        // The response carries a new token, see `inconsistent_token`.
        StoreError::Compacted { .. } if continued => Error::expired(
            "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.",
        ),
        StoreError::Compacted { .. } => Error::expired("The resourceVersion for the provided list is too old."),
        other => store_error(other),
    }
}

fn encode_continue(revision: i64, start: &str) -> String {
    let token = ContinueToken {
        v: TOKEN_VERSION.into(),
        rv: revision,
        start: start.to_owned(),
    };
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).unwrap_or_default())
}

fn decode_continue(token: &str) -> Result<ContinueToken, Error> {
    let bad = |why: String| Error::bad_request(format!("invalid continue token: continue key is not valid: {why}"));
    let bytes = URL_SAFE_NO_PAD
        .decode(token.trim_end_matches('='))
        .map_err(|error| bad(error.to_string()))?;
    let token: ContinueToken = serde_json::from_slice(&bytes).map_err(|error| bad(error.to_string()))?;
    if token.v != TOKEN_VERSION {
        return Err(bad(format!(
            "server does not recognize this encoded version {}",
            token.v
        )));
    }
    if token.rv == 0 {
        return Err(bad(format!(
            "incorrect encoded start resourceVersion (version {TOKEN_VERSION})"
        )));
    }
    if token.start.is_empty() {
        return Err(bad(format!("encoded start key empty (version {TOKEN_VERSION})")));
    }
    // A forged token must not escape the collection.
    if token.start.split('/').any(|part| matches!(part, "." | "..")) {
        return Err(bad(token.start));
    }
    Ok(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_token_round_trips() {
        let token = decode_continue(&encode_continue(7, "default/web")).unwrap();
        assert_eq!((token.rv, token.start.as_str()), (7, "default/web"));
        for (text, why) in [
            ("x!".to_owned(), ""),
            (URL_SAFE_NO_PAD.encode("[]"), ""),
            (
                URL_SAFE_NO_PAD.encode(r#"{"v":"v9","rv":1,"start":"a"}"#),
                "server does not recognize this encoded version v9",
            ),
            (
                encode_continue(0, "a"),
                "incorrect encoded start resourceVersion (version meta.k8s.io/v1)",
            ),
            (
                encode_continue(1, ""),
                "encoded start key empty (version meta.k8s.io/v1)",
            ),
            (encode_continue(1, "../secrets/a"), "../secrets/a"),
        ] {
            let error = decode_continue(&text).unwrap_err();
            assert_eq!(error.code, 400, "{text}");
            assert!(error.message.contains(why), "{error}");
        }
    }

    #[test]
    fn expired_token_yields_inconsistent_token() {
        let options = ListOptions {
            continue_: encode_continue(7, "a/b"),
            ..ListOptions::default()
        };
        let next = Registry::inconsistent_token(&Error::expired("x"), &options).unwrap();
        assert_eq!(decode_continue(&next).unwrap().rv, -1);
        assert_eq!(Registry::inconsistent_token(&Error::bad_request("x"), &options), None);
    }

    #[test]
    fn all_conflicting_list_options_are_reported() {
        let faults = |version: &str, matched: &str, token: &str| {
            let options = ListOptions {
                resource_version: version.into(),
                resource_version_match: matched.into(),
                continue_: token.into(),
                ..ListOptions::default()
            };
            validate_list_options(&options).err().map(|e| (e.code, e.message))
        };
        assert_eq!(faults("5", "Exact", ""), None);
        assert_eq!(faults("0", "NotOlderThan", ""), None);
        assert_eq!(
            faults("", "Exact", ""),
            Some((422, "ListOptions.meta.k8s.io \"\" is invalid: resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden unless resourceVersion is provided".into()))
        );
        assert_eq!(
            faults("0", "Exact", "x"),
            Some((422, "ListOptions.meta.k8s.io \"\" is invalid: [resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden when continue is provided, resourceVersionMatch: Forbidden: resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"]".into()))
        );
        assert_eq!(
            faults("1", "Nearly", ""),
            Some((422, "ListOptions.meta.k8s.io \"\" is invalid: resourceVersionMatch: Unsupported value: \"Nearly\": supported values: \"Exact\", \"NotOlderThan\", \"\"".into()))
        );
    }
}
