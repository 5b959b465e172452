//! `key import softhsm2`: copies the objects of a SoftHSM2 token from its files, with their attributes.

use super::import_each;
use super::options::ImportOptions;
use crate::context::Context;
use crate::identity::read_source_pin;
use crate::output::{CommandResult, Failure, failure};
use crate::softhsm2::{SourceOptions, note_changes};
use std::collections::BTreeSet;
use std::path::PathBuf;
use strongroom_model::token::Role;
use strongroom_operations::import::copies::ObjectCopier;
use strongroom_softhsm2::reader::{self, ObjectFile, OldToken};

#[derive(clap::Args)]
pub(crate) struct Softhsm2Import {
    /// A token's directory, or the directory of tokens, such as /var/lib/softhsm/tokens. The PIN is read from
    /// STRONGROOM_FROM_PIN, or prompted for.
    directory: PathBuf,
    #[command(flatten)]
    source: SourceOptions,
    /// Show what would be imported, and store nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    placing: ImportOptions,
}

impl Softhsm2Import {
    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        let token = self.find_token()?;
        let _lock = token.lock()?;
        let session = context.user_session()?;
        let pin = read_source_pin(Role::User, &token.label)?;
        let master_key = token.unlock(Role::Officer, &pin).or_else(|_| token.unlock(Role::User, &pin))?;
        let files = self.source.read_objects(&token, &master_key)?;
        if files.is_empty() {
            return Err(failure!("The token {} has no objects.", token.label)
                .hint("select another token with --from-token, if there is one."));
        }
        let mut placing = ImportOptions { skip_existing: true, ..self.placing.clone() };
        if is_one_key(&files) {
            // The halves of a pair and its certificate may share a new name, which `import_each` would refuse.
            placing.label = None;
            placing.id = None;
        }
        let mut copier = ObjectCopier::new(&session, self.placing.settings(), self.dry_run)?;
        for object in files.iter().flat_map(|file| &file.object) {
            copier.announce(&object.validated);
        }
        let sources: Vec<_> = files.iter().map(|file| (file.description.clone(), file)).collect();
        let mut imported = Vec::new();
        let outcome = import_each(context, "object", &sources, &placing, self.dry_run, |file, _| {
            let object =
                file.object.as_ref().map_err(|reason| failure!("{}.object: {reason}.", file.name))?;
            let result = copier.copy(&object.template, &object.validated)?;
            imported.extend((!result.present).then_some(*file));
            Ok(result)
        });
        note_changes(&imported, context.slot().map(|slot| slot.allow).unwrap_or_default());
        outcome
    }

    fn find_token(&self) -> Result<OldToken, Failure> {
        let mut tokens = reader::find_tokens(&self.directory, self.source.from_token.as_deref())?;
        if tokens.len() > 1 {
            let names: Vec<_> = tokens.iter().map(OldToken::describe).collect();
            return Err(failure!("There are several tokens: {}.", names.join(", "))
                .hint("give a label or a serial number to --from-token."));
        }
        tokens.pop().ok_or_else(|| {
            failure!("{} has no token of SoftHSM2.", self.directory.display())
                .hint("name the directory that directories.tokendir in softhsm2.conf names.")
        })
    }
}

fn is_one_key(files: &[ObjectFile]) -> bool {
    let keys: Option<BTreeSet<_>> =
        files.iter().map(|file| file.object.as_ref().ok()?.public_key_bits()).collect();
    keys.is_some_and(|keys| keys.len() == 1)
}
