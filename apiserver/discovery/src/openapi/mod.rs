//! OpenAPI documents: one Swagger 2.0 document for everything, and one OpenAPI 3.0 document per group version. Built on
//! demand, cached compressed, and rebuilt when their kinds change.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use registry::ServedResource;
use serde_json::{Map, Value, json};

mod custom;
mod document;
mod general;
mod gnostic;
mod operations;
mod schemas;
mod text;

pub use document::OpenApiDocument;
pub use schemas::OpenApiDialect;

use super::root;
use document::DocumentSource;
use general::{NonResourcePath, pages};
pub use text::Descriptions;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DocumentEncoding {
    /// JSON.
    Json,
    /// gnostic's protobuf.
    Protobuf,
}

/// A document by dialect, root (`apis/apps/v1`, empty for Swagger 2.0) and encoding.
type DocumentKey = (OpenApiDialect, String, DocumentEncoding);

/// A document and the kinds that it was built from.
struct CachedDocument {
    document: OpenApiDocument,
    kinds: Vec<Arc<ServedResource>>,
}

#[derive(Default)]
pub struct OpenApiCache {
    kept: Mutex<HashMap<DocumentKey, CachedDocument>>,
    /// Held while building, so that concurrent callers wait instead of building too.
    build_lock: Mutex<()>,
}

impl OpenApiCache {
    /// The Swagger 2.0 document. Building takes some hundred milliseconds, so do not call it on an async worker.
    ///
    /// # Errors
    ///
    /// Compression fails (out of memory).
    pub fn swagger(&self, kinds: &[Arc<ServedResource>], encoding: DocumentEncoding) -> io::Result<OpenApiDocument> {
        self.get(
            (OpenApiDialect::V2, String::new(), encoding),
            kinds,
            &pages(kinds),
            &OnceCell::new(),
        )
    }

    /// The document of a group and version (`apis/apps/v1`) or of another path (`apis/apps`), in OpenAPI 3.0; `None` if it is not served.
    ///
    /// # Errors
    /// See [`OpenApiCache::swagger`].
    pub fn version(
        &self,
        kinds: &[Arc<ServedResource>],
        path: &str,
        encoding: DocumentEncoding,
    ) -> io::Result<Option<OpenApiDocument>> {
        self.version_with(kinds, path, encoding, &OnceCell::new())
    }

    fn version_with(
        &self,
        kinds: &[Arc<ServedResource>],
        path: &str,
        encoding: DocumentEncoding,
        texts: &OnceCell<Descriptions>,
    ) -> io::Result<Option<OpenApiDocument>> {
        let of: Vec<Arc<ServedResource>> = kinds.iter().filter(|kind| root(&kind.info) == path).cloned().collect();
        let page: Vec<NonResourcePath> = match of[..] {
            [] => pages(kinds).into_iter().filter(|page| page.root == path).collect(),
            _ => Vec::new(),
        };
        if of.is_empty() && page.is_empty() {
            return Ok(None);
        }
        self.get((OpenApiDialect::V3, path.to_owned(), encoding), &of, &page, texts)
            .map(Some)
    }

    /// `/openapi/v3`: the documents' URLs, with their hashes.
    ///
    /// # Errors
    ///
    /// See [`OpenApiCache::swagger`].
    pub fn index(&self, kinds: &[Arc<ServedResource>]) -> io::Result<Value> {
        let mut roots: Vec<String> = kinds.iter().map(|kind| root(&kind.info)).collect();
        roots.extend(pages(kinds).into_iter().map(|page| page.root));
        roots.sort_unstable();
        roots.dedup();
        // Drop groups that are no longer served.
        self.kept
            .lock()
            .retain(|(dialect, root, _), _| *dialect == OpenApiDialect::V2 || roots.contains(root));
        // Shared, because the index builds dozens of documents.
        let texts = OnceCell::new();
        let mut paths = Map::new();
        for root in roots {
            if let Some(document) = self.version_with(kinds, &root, DocumentEncoding::Json, &texts)? {
                let url = format!("/openapi/v3/{root}?hash={}", document.etag);
                paths.insert(root, json!({"serverRelativeURL": url}));
            }
        }
        Ok(json!({"paths": paths}))
    }

    fn cached(&self, key: &DocumentKey, of: &[Arc<ServedResource>]) -> Option<OpenApiDocument> {
        let kept = self.kept.lock();
        let cached = kept.get(key)?;
        let same = cached.kinds.len() == of.len() && cached.kinds.iter().zip(of).all(|(a, b)| Arc::ptr_eq(a, b));
        same.then(|| cached.document.clone())
    }

    fn insert(&self, key: DocumentKey, of: &[Arc<ServedResource>], document: &OpenApiDocument) {
        let cached = CachedDocument {
            document: document.clone(),
            kinds: of.to_vec(),
        };
        self.kept.lock().insert(key, cached);
    }

    fn get(
        &self,
        key: DocumentKey,
        of: &[Arc<ServedResource>],
        pages: &[NonResourcePath],
        texts: &OnceCell<Descriptions>,
    ) -> io::Result<OpenApiDocument> {
        if let Some(document) = self.cached(&key, of) {
            return Ok(document);
        }
        let _making = self.build_lock.lock();
        if let Some(document) = self.cached(&key, of) {
            return Ok(document);
        }
        let source = DocumentSource {
            dialect: key.0,
            kinds: of,
            pages,
            texts: texts.get_or_init(Descriptions::unpack),
        };
        let of_json = (key.0, key.1.clone(), DocumentEncoding::Json);
        let json = match self.cached(&of_json, of) {
            Some(document) => document,
            None => {
                let document = source.json()?;
                self.insert(of_json, of, &document);
                document
            }
        };
        if key.2 == DocumentEncoding::Json {
            return Ok(json);
        }
        let document = source.protobuf(&json.etag)?;
        self.insert(key, of, &document);
        Ok(document)
    }
}

#[cfg(test)]
mod tests;
