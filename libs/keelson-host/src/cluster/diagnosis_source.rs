//! Lets the diagnosis read the cluster through an [`ApiClient`].

use std::pin::Pin;

use diagnosis::{Get, ReadError, Source};
use hyper::Method;

use super::api::{ApiClient, ApiStatusError, ResponseTooLarge};

impl Source for ApiClient {
    fn get<'a>(&'a self, get: Get<'a>) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, ReadError>> + Send + 'a>> {
        let mut api = self.clone();
        api.limits.size = get.max_bytes;
        Box::pin(async move {
            let body = api.send(Method::GET, get.path, &[("accept", get.accept)], None).await;
            body.map(Vec::from)
                .map_err(|error| match error.downcast_ref::<ApiStatusError>() {
                    Some(status) => ReadError::from_response(status.code, &status.body),
                    None if error.is::<ResponseTooLarge>() => ReadError::too_large(),
                    None => ReadError::other(format!("{error:#}")),
                })
        })
    }
}
