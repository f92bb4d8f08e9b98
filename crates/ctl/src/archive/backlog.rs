//! Uploads the [queue](super::spool) that an earlier archiver has left. That needs no source, which may
//! be lost by now.

use super::chain::{self, Chain};
use super::changes::ChangeFile;
use super::spool::Spool;
use super::upload::{self, retry};
use crate::bucket::Bucket;
use crate::failure::Failure;
use crate::print::{Outcome, Printer};

/// Waits for the bucket if there is anything to upload. After a failure, the queue remains.
pub async fn upload(bucket: &Bucket, out: &Printer) -> Outcome {
    for spool in Spool::abandoned(bucket)? {
        if spool.numbers()?.is_empty() {
            continue;
        }
        out.line_now(format_args!("Uploading the queue in {}", spool.path().display()))?;
        let mut chains = retry(async || chain::list(bucket).await).await?;
        retry(async || chain::check_key(&chains).await).await?;
        match upload_files(bucket, &mut chains, &spool, out).await {
            Ok(()) => spool.discard()?,
            // No later attempt could succeed, and the archiver must not fail at every start.
            Err(failure @ Failure::Occupied(_)) => {
                eprintln!("Warning: {failure}. The remaining files of that queue are deleted");
                spool.discard()?;
            }
            Err(failure @ (Failure::Corrupt { .. } | Failure::NotABackup { .. })) => {
                let path = spool.set_aside()?;
                eprintln!(
                    "Warning: {failure}. The remaining files of that queue are not uploaded, and \
                     stay in {} until you delete them",
                    path.display()
                );
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

async fn upload_files<'a>(
    bucket: &'a Bucket,
    chains: &mut Vec<Chain<'a>>,
    spool: &Spool,
    out: &Printer,
) -> Outcome {
    let mut references = Vec::new();
    let mut chain = None;
    for number in spool.numbers()? {
        let changes = spool.read_changes(number)?;
        let chain = chain.get_or_insert_with(|| {
            let listed = chains.extract_if(.., |chain| chain.source == changes.source).next();
            listed.unwrap_or_else(|| Chain::new(bucket, changes.source))
        });
        if !chain.changes.contains(&number) {
            retry(async || check_is_next(chain, &changes).await).await?;
        }
        retry(async || upload::create(chain, &changes).await).await?;
        chain.changes.insert(number);
        match changes.references().next() {
            Some(reference) => references.push((number, reference)),
            None => spool.remove(number, None)?,
        }
    }
    let Some(chain) = chain else { return Ok(()) };
    for (number, reference) in references {
        let name = reference.name;
        if !chain.snapshots.contains_key(&name)
            && let Some(file) = spool.open_snapshot(&reference)?
        {
            retry(async || bucket.upload(&chain.snapshot_object(name), &file).await).await?;
            out.line_now(format_args!("Snapshot saved at revision {}", name.revision))?;
        }
        spool.remove(number, Some(name.revision))?;
    }
    Ok(())
}

/// Fails unless `changes` continues the chain. Its name can also be free because the archive has expired
/// that file since, or was deleted.
async fn check_is_next(chain: &Chain<'_>, changes: &ChangeFile) -> Outcome {
    let last = chain.last_number();
    if changes.number != last + 1 {
        let why = format!("it does not continue the archive, whose last file is {last}");
        return Err(Failure::corrupt(&changes.path, why));
    }
    if changes.begins_run() {
        return Ok(());
    }
    changes.follows(&chain.read(last).await?).map(drop)
}
