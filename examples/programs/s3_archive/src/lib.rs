//! Keeps the archive of a logstead store in S3-compatible storage.
//!
//! Pass a [`Bucket`] to `Store::archive_to` or `Archive::new`. The storage must support conditional writes
//! (`If-None-Match`). An archiver refuses it otherwise.
//!
//! The program of this crate has the commands of `logstead` for archives, and takes `s3://bucket/prefix` in place of a
//! directory.
//!
//! # The bucket
//!
//! An archiver needs the permissions `s3:GetObject`, `s3:PutObject` and `s3:DeleteObject` for the objects, and
//! `s3:ListBucket` for the bucket. A bucket with a default retention of Object Lock refuses puts without a checksum, so
//! set `AWS_CHECKSUM_ALGORITHM=sha256` for it. Such a bucket keeps erased data until that retention ends. Neither the
//! permissions nor Object Lock were tested with AWS.
//!
//! Give the bucket no rule that expires current objects, or moves them to a class that must be restored before a read.
//! An object with records is sent once, and is needed as long as the store has these records. In a bucket with
//! versioning, add rules that expire old versions and delete markers, because nearly every round is deleted after an
//! hour, and the markers make listings slow.
//!
//! Requests are billed. A round with small changes is one put and two gets, and an idle one is at most one get. So a
//! store that changes every second makes 2.6 million puts a month. Raise `ArchiveConfig::interval` to pay less.

use std::io;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use logstead::archive::Objects;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{ClientConfigKey, Error, ObjectStore, ObjectStoreExt, PutMode, PutPayload, RetryConfig};
use tokio::runtime::{Builder, Runtime};

/// The client's default of 30 seconds is too short for 8 MiB on a slow link. A restore has no limit but this one.
const REQUEST_TIME: Duration = Duration::from_secs(600);

/// The objects below a prefix in a bucket. It has a runtime of its own, so any thread can use it.
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    location: String,
    /// `None` only while this is dropped.
    runtime: Option<Runtime>,
}

impl Bucket {
    /// Uses `s3://bucket/prefix`, with the settings of the environment: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`,
    /// `AWS_REGION`, and for other providers `AWS_ENDPOINT`. Without keys, the client asks for those of the machine's
    /// role. An endpoint without TLS needs `AWS_ALLOW_HTTP=true`.
    ///
    /// A request, which carries up to 8 MiB, may take ten minutes or the time in `AWS_TIMEOUT`. An archiver waits only
    /// for its own `ArchiveConfig::timeout`.
    ///
    /// # Errors
    /// Returns an error if the name or a setting is invalid. No request is sent yet.
    pub fn from_env(url: &str) -> io::Result<Bucket> {
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
        let rest = url.strip_prefix("s3://").unwrap_or_default();
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() {
            return Err(invalid("write s3://BUCKET or s3://BUCKET/PREFIX".to_owned()));
        }
        // This fails if the program has chosen a provider already, which is then used.
        #[allow(
            deprecated,
            reason = "ring lacks post-quantum algorithms, but builds much faster than aws-lc"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        // The archive repeats requests by itself. The client also continues a broken download, but only for this time.
        let retry = RetryConfig { max_retries: 2, retry_timeout: REQUEST_TIME, ..Default::default() };
        let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry);
        if std::env::var_os("AWS_TIMEOUT").is_none() {
            let timeout = format!("{}s", REQUEST_TIME.as_secs());
            builder = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), timeout);
        }
        let store = builder.build();
        let store = store.map_err(|error| invalid(error.to_string()))?;
        let prefix = Path::parse(prefix).map_err(|error| invalid(error.to_string()))?;
        Bucket::new(Arc::new(store), prefix, url)
    }

    /// Uses a client that the program has configured. `location` names it in errors and metrics.
    ///
    /// # Errors
    /// Returns an error if no thread can be started.
    pub fn new(store: Arc<dyn ObjectStore>, prefix: Path, location: &str) -> io::Result<Bucket> {
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        Ok(Bucket { store, prefix, location: location.to_owned(), runtime: Some(runtime) })
    }

    /// Runs a request for a name. Unlike `block_on`, this does not panic in a task of another runtime.
    fn request<T, F>(
        &self,
        name: &str,
        request: impl FnOnce(Arc<dyn ObjectStore>, Path) -> F,
    ) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let path = self.prefix.parts().chain(name.split('/').map(Into::into)).collect();
        let ((sender, answer), request) = (mpsc::channel(), request(Arc::clone(&self.store), path));
        if let Some(runtime) = &self.runtime {
            runtime.spawn(async move { drop(sender.send(request.await)) });
        }
        answer.recv().map_err(|_| io::Error::other("the request has panicked"))?.map_err(to_io)
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        // Waiting for its threads would panic in a task of another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn to_io(error: Error) -> io::Error {
    let kind = match error {
        // This comes first, because a quota can be reported with the status of a missing permission.
        _ if is_full(&error) => io::ErrorKind::StorageFull,
        Error::NotFound { .. } => io::ErrorKind::NotFound,
        Error::AlreadyExists { .. } => io::ErrorKind::AlreadyExists,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => io::ErrorKind::PermissionDenied,
        Error::NotSupported { .. } | Error::NotImplemented { .. } => io::ErrorKind::Unsupported,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
}

/// Whether the storage has no free space, or the bucket has reached its quota. The archiver prunes after no other error.
fn is_full(error: &Error) -> bool {
    // Only the text of the error has the status and the body of the answer.
    let text = error.to_string();
    let signs = ["status code: 507", "<Code>QuotaExceeded<", "<Code>XMinioAdminBucketQuotaExceeded<"];
    signs.iter().any(|sign| text.contains(sign))
}

impl Objects for Bucket {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let payload = PutPayload::from(bytes.to_vec());
        self.request(name, |store, path| async move {
            match store.put_opts(&path, payload, PutMode::Create.into()).await {
                // S3 also answers this while another put of the name is under way, which may still fail.
                Err(error @ Error::AlreadyExists { .. }) => store.head(&path).await.and(Err(error)),
                // No repetition helps if the bucket does not exist, or if the storage lacks conditional writes. Only
                // the text of the error has the status.
                Err(error)
                    if matches!(error, Error::NotFound { .. })
                        || error.to_string().contains("status code: 501") =>
                {
                    Err(Error::NotSupported { source: error.into() })
                }
                put => put.map(drop),
            }
        })
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        self.request(name, |store, path| async move {
            match store.get_range(&path, range.clone()).await {
                Ok(bytes) => Ok(bytes.into()),
                Err(error @ Error::NotFound { .. }) => Err(error),
                // A range that begins after the end of the object is an error in S3.
                Err(error) => match store.head(&path).await {
                    Ok(object) if object.size <= range.start => Ok(Vec::new()),
                    _ => Err(error),
                },
            }
        })
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let listed =
            self.request(folder, |store, path| async move { store.list_with_delimiter(Some(&path)).await })?;
        Ok(listed.objects.iter().filter_map(|object| object.location.filename().map(str::to_owned)).collect())
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        match self.request(name, |store, path| async move { store.delete(&path).await }) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            deleted => deleted,
        }
    }
}
