//! Sends a listing for one share to the SMB server that serves that share. The listing contains the opens
//! that clients may reclaim in the share, and the files that the server has to delete.

use cluster::attach::AttachPoint;
use cluster::replica::Replica;
use futures::stream::{self, BoxStream, StreamExt};
use proto::pb::handles::v1 as pb;
use proto::pb::handles::v1::list_share_response::Item;
use statedb::{DeletePending, DeleteState, FileKey, ShareName};
use tonic::Status;

/// The messages of a listing.
pub(super) type Items = BoxStream<'static, Result<pb::ListShareResponse, Status>>;

/// Starts a listing. Each open is read only when the caller asks for it, because a share can have a million
/// opens.
///
/// # Errors
///
/// Fails if the caller is not attached, or does not serve the share.
pub(super) async fn begin(
    replica: Replica,
    point: &AttachPoint,
    request: pb::ListShareRequest,
) -> Result<Items, Status> {
    let attached = point.attached(request.incarnation)?;
    let owner = attached.owner;
    let share = ShareName::new(&request.share);
    // Wait until the local replica has caught up, so that the listing reflects the caller's earlier requests.
    // Those requests were answered as soon as the leader had applied them, and this node may lag behind the
    // leader.
    tokio::select! {
        () = replica.caught_up() => {}
        () = attached.ended.cancelled() => return Err(point.gone()),
        () = point.stop().cancelled() => return Err(point.gone()),
    }
    let (ids, deletions) = replica.read(|state| {
        if !state.serves_files_of(owner, &share) {
            let why = format!("this server does not serve share {share}: send serve_share_at first");
            return Err(Status::permission_denied(why));
        }
        let deletion = |(file, pending): (FileKey, &DeletePending)| {
            let deletion = pb::Deletion {
                file: Some(file.into()),
                path: pending.path.to_string(),
                file_state: pending.file_state.map(Into::into),
                is_due: pending.state == DeleteState::Due(Some(owner)),
            };
            pb::ListShareResponse { now_ms: state.now().0, item: Some(Item::Deletion(deletion)) }
        };
        let deletions = state.deletes_pending().filter(|(_, pending)| pending.share == share);
        Ok((state.ids_in_share(&share).collect::<Vec<_>>(), deletions.map(deletion).collect::<Vec<_>>()))
    })?;
    let opens = ids.into_iter().filter_map(move |id| {
        replica.read(|state| {
            let item = Item::Open(Box::new(state.open(id)?.into()));
            Some(pb::ListShareResponse { now_ms: state.now().0, item: Some(item) })
        })
    });
    Ok(stream::iter(deletions.into_iter().chain(opens).map(Ok)).boxed())
}
