//! Model-based test that fewer than M approvers never achieve a covered act, at a token and its clone
//! (`src/model_based/two_person/`). `cluster::two_person_proof` adds partitions and merges.

use pkcs11_tests::model_based::two_person::scenarios::{self, WITH_A_CLONE};
use pkcs11_tests::model_based::two_person::{self, LocalTokens, Runner};

/// One test, because the tokens take longer to prepare than to copy.
#[test]
fn too_few_approvers_achieve_nothing() {
    let approvers = &two_person::generate_approvers();
    let template = &LocalTokens::new(approvers);
    std::thread::scope(|scope| {
        for scenario in WITH_A_CLONE {
            scope.spawn(move || scenarios::play(&mut Runner::new(&mut template.copy(), approvers), scenario));
        }
        two_person::search(template, approvers, 2);
    });
}
