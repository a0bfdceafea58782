//! An offline root behind a signer program, and renewals that are signed unattended. SoftHSM is set up with the
//! commands of docs/how-to/hsm.md.

use std::fs::{self, File};
use std::process::Output;

use isthmus_tests::harness::{Process, wait_until};
use serde_json::{Value, json};

use crate::federation::{Cluster, binary, port, settled, start};
use crate::guides::blocks;
use crate::recovery::wait_for_problem_text;
use crate::root::founded_from_files;
use crate::takeover::wait_for_keeper_roles;
use crate::vault::{Vault, done, imported, isthmus, refused, run, stderr_of};

const PAGE: &str = include_str!("../../docs/how-to/hsm.md");

/// Wraps the manual's signer in one that has its variables, counts the calls, and fails while the file `off` exists.
const WRAPPER: &str = r#"
mv root/signer pkcs11
cat > root/signer <<END
#!/bin/sh
export SOFTHSM2_CONF='$SOFTHSM2_CONF' HSM_MODULE='$HSM_MODULE' HSM_PIN='$HSM_PIN'
cd '$PWD' && echo >> calls && test ! -e off && exec ./pkcs11
END
chmod 700 root/signer
"#;

/// A root on P-384 whose signer answers in DER, as a KMS does. The first attempts have no signer, or another key.
const P384_ROOT: &str = r#"
for name in kms other; do
  openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out $name.key
  openssl pkey -in $name.key -pubout -out $name.pub
done
create() { isthmus ca create --federation acme.mesh --out root "$@"; }
create --public-key kms.pub 2>&1 | grep 'needs the program `signer`'
mkdir root
printf '#!/bin/sh\nexec openssl pkeyutl -sign -inkey "%s/kms.key"\n' "$PWD" > root/signer
chmod 700 root/signer
create 2>&1 | grep 'give --public-key'
create --public-key other.pub 2>&1 | grep "not the root's signature"
create --public-key kms.pub
openssl verify -check_ss_sig -CAfile root/root.crt root/root.crt
"#;

/// Returns a vault whose root `script` has made.
async fn vault_from(script: &str) -> Vault {
    let vault = Vault::empty();
    let script = format!("isthmus() {{ \"$0\" \"$@\"; }}\n{script}");
    let output = run(vault.path(), "sh", &["-ec", &script, binary()]).await;
    assert!(output.status.success(), "{}", stderr_of(&output));
    assert!(!vault.path().join("root/root.key").exists());
    vault
}

async fn softhsm() -> Vault {
    let commands: String =
        ["```sh softhsm", "```sh pkcs11"].into_iter().flat_map(|fence| blocks(PAGE, fence)).collect();
    vault_from(&(commands + WRAPPER)).await
}

fn signer_calls(vault: &Vault) -> usize {
    fs::read(vault.path().join("calls")).expect("it has signed").len()
}

fn socket(cluster: &Cluster) -> String {
    format!("unix:{}", cluster.path("data/admin.sock").display())
}

/// Runs `isthmus csr VERB` in the vault, against the gateway at `admin`.
async fn csr(vault: &Vault, admin: &str, verb: &[&str]) -> Output {
    isthmus(vault.path(), &[&["--admin", admin, "-o", "json", "csr"], verb, &["--root-dir", "root"]].concat()).await
}

#[track_caller]
fn answer(output: &Output) -> Value {
    assert!(output.status.success(), "{}", stderr_of(output));
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[track_caller]
fn assert_fails(output: &Output, reason: &str) {
    assert!(!output.status.success() && stderr_of(output).contains(reason), "{}", stderr_of(output));
}

async fn wait_for_requests(cluster: &Cluster, count: usize) {
    let what = format!("{count} requests to wait");
    wait_until(&what, async || cluster.status().await["issuance"]["waiting"] == count).await;
}

/// Signs all waiting requests, as a person does.
async fn sign_by_hand(vault: &Vault, cluster: &Cluster) {
    assert!(crate::vault::csr(cluster, &["list", "--out", "requests.json"]).await.status.success());
    vault.sign(cluster).await;
    assert_eq!(imported(cluster).await, true);
}

/// Starts a rotation to the vault's root, and waits until `gateways` ask it for certificates.
async fn start_rotation(vault: &Vault, cluster: &Cluster, gateways: usize) -> Process {
    fs::copy(vault.path().join("root/root.crt"), cluster.path("next.crt")).expect("carried");
    let rotate = "--admin unix:data/admin.sock ca rotate --root offline --root-cert next.crt";
    let rotation = cluster.spawn("rotate", rotate.split(' '));
    wait_for_requests(cluster, gateways).await;
    rotation
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs softhsm2-util, pkcs11-tool"]
async fn hsm_signs_founding_join_and_rotation_for_a_person_and_renewals_unattended() {
    let vault = softhsm().await;
    let mut east = founded_from_files(&vault).await;
    let admin = socket(&east);
    let mut west = Cluster::new("us-west", "");
    west.start(Some(&east.join_token("us-west").await));
    wait_for_requests(&east, 2).await;

    // Only a person starts the record.
    let calls = signer_calls(&vault);
    assert_fails(&csr(&vault, &admin, &["adopt"]).await, "nothing was adopted");
    assert_fails(&csr(&vault, &admin, &["renew"]).await, "isthmus csr adopt");
    assert_eq!(answer(&csr(&vault, &admin, &["adopt", "--yes"]).await)["adopted"], json!(["us-east/gw-1"]));

    // A run beside another one signs nothing.
    let lock = File::open(vault.path().join("root/certified.lock")).expect("there");
    lock.lock().expect("locked");
    assert_fails(&csr(&vault, &admin, &["renew"]).await, "another command uses the record");
    lock.unlock().expect("unlocked");
    assert_eq!(signer_calls(&vault), calls);

    // The HSM fails. Then the import fails, because the admin port is read-only.
    fs::write(vault.path().join("off"), "").expect("written");
    assert_fails(&csr(&vault, &admin, &["renew"]).await, "root/signer failed (exit status: 1)");
    fs::remove_file(vault.path().join("off")).expect("removed");
    let read_only = format!("http://{}", east.at(port::ADMIN));
    assert_fails(&csr(&vault, &read_only, &["renew"]).await, "1 of 1 answers were refused");
    assert_eq!(signer_calls(&vault), calls + 3);

    // The next run imports the same certificates. The join goes on waiting.
    let short_end = east.status().await["issuance"]["own_certificates_end"].as_u64();
    let renewed = answer(&csr(&vault, &admin, &["renew"]).await);
    assert_eq!(renewed["issued"].as_array().map(Vec::len), Some(1), "{renewed}");
    assert!(renewed["issued"][0]["certificates_end"].as_u64() > short_end, "{renewed}");
    assert_eq!(renewed["held"], json!([{ "cluster": "us-west", "gateway": "gw-1", "reason": "it joins" }]));
    assert_eq!(signer_calls(&vault), calls + 3);
    east.process().wait_for_output("this gateway has new certificates").await;

    // The signature of the join puts the newcomer on the record.
    sign_by_hand(&vault, &east).await;
    settled(&west, 2).await;
    let idle = csr(&vault, &admin, &["renew"]).await;
    assert_eq!(answer(&idle), json!({ "issued": [], "held": [] }));
    assert!(!stderr_of(&idle).contains("the record"), "{}", stderr_of(&idle));

    // Neither root signs a rotation unattended.
    let next = softhsm().await;
    let mut rotation = start_rotation(&next, &east, 2).await;
    assert_fails(&csr(&vault, &admin, &["renew"]).await, "name the new root's directory");
    assert_eq!(answer(&csr(&next, &admin, &["adopt", "--yes"]).await)["adopted"], json!([]));
    let held = answer(&csr(&next, &admin, &["renew"]).await);
    assert_eq!((&held["issued"], held["held"].as_array().map(Vec::len)), (&json!([]), Some(2)));
    sign_by_hand(&next, &east).await;
    assert!(rotation.wait().await.success(), "{}", rotation.stderr());

    // A fenced cluster leaves the record.
    east.ask(["cluster", "fence", "us-west", "--reason", "stolen"]).await;
    let fenced = stderr_of(&csr(&next, &admin, &["renew"]).await);
    assert!(fenced.contains("us-west/gw-1 is removed") && !fenced.contains("us-east"), "{fenced}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl, a full run"]
async fn root_on_p384_signs_a_rotation_a_join_and_a_takeover() {
    let vault = vault_from(P384_ROOT).await;
    let [mut east] = start(["us-east"]).await;
    assert_fails(&csr(&vault, &socket(&east), &["renew"]).await, "sealed to the keepers");
    let mut rotation = start_rotation(&vault, &east, 1).await;
    sign_by_hand(&vault, &east).await;
    assert!(rotation.wait().await.success(), "{}", rotation.stderr());

    let mut west = Cluster::new("us-west", "");
    west.start(Some(&east.join_token("us-west").await));
    wait_for_requests(&east, 1).await;
    sign_by_hand(&vault, &east).await;
    settled(&west, 2).await;
    wait_for_keeper_roles(&west).await;

    east.crash().await;
    wait_for_problem_text(&west, "isthmus registry takeover").await;
    let [unsigned, signed] = ["takeover.json", "signed.json"].map(|name| west.path(name).display().to_string());
    assert!(west.cli(["registry", "takeover", "--out", &unsigned]).await.status.success());
    let sign = ["registry", "sign", "--root-dir", "root", "--takeover", &unsigned, "--out", &signed, "--yes"];
    fs::write(vault.path().join("root/root.key"), "").expect("written");
    refused(vault.path(), &sign, "both root.key and a signer").await;
    fs::remove_file(vault.path().join("root/root.key")).expect("removed");
    done(vault.path(), &sign).await;
    west.ask(["registry", "takeover", "--yes", "--signed", &signed]).await;
}
