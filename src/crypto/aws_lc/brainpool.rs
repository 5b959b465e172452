//! The brainpool curves (RFC 5639 §3). AWS-LC does not have them built in, but supports custom curves of prime order
//! with constant-time code.

use super::big::Big;
use super::{check, not_null, owned};
use crate::Curve;
use aws_lc_sys as aws;
use once_cell::race::OnceBox;
use std::ffi::CStr;
use std::ptr::null_mut;
use strongroom_base::error::{Code, Result};

owned!(
    /// An owned EC_GROUP; immutable after construction.
    Group,
    aws::EC_GROUP,
    aws::EC_GROUP_free
);
owned!(Generator, aws::EC_POINT, aws::EC_POINT_free);

// SAFETY: AWS-LC reads a group without changing it, and its reference count is atomic.
unsafe impl Send for Group {}
// SAFETY: AWS-LC never modifies a group after construction, so threads can share it.
unsafe impl Sync for Group {}

/// A curve's parameters in hexadecimal: the prime p, the coefficients A and B, the generator's x and y, and the order
/// q.
type DomainParameters = [&'static CStr; 6];

const P256: DomainParameters = [
    c"a9fb57dba1eea9bc3e660a909d838d726e3bf623d52620282013481d1f6e5377",
    c"7d5a0975fc2c3057eef67530417affe7fb8055c126dc5c6ce94a4b44f330b5d9",
    c"26dc5c6ce94a4b44f330b5d9bbd77cbf958416295cf7e1ce6bccdc18ff8c07b6",
    c"8bd2aeb9cb7e57cb2c4b482ffc81b7afb9de27e1e3bd23c23a4453bd9ace3262",
    c"547ef835c3dac4fd97f8461a14611dc9c27745132ded8e545c1d54c72f046997",
    c"a9fb57dba1eea9bc3e660a909d838d718c397aa3b561a6f7901e0e82974856a7",
];
const P320: DomainParameters = [
    c"d35e472036bc4fb7e13c785ed201e065f98fcfa6f6f40def4f92b9ec7893ec28fcd412b1f1b32e27",
    c"3ee30b568fbab0f883ccebd46d3f3bb8a2a73513f5eb79da66190eb085ffa9f492f375a97d860eb4",
    c"520883949dfdbc42d3ad198640688a6fe13f41349554b49acc31dccd884539816f5eb4ac8fb1f1a6",
    c"43bd7e9afb53d8b85289bcc48ee5bfe6f20137d10a087eb6e7871e2a10a599c710af8d0d39e20611",
    c"14fdd05545ec1cc8ab4093247f77275e0743ffed117182eaa9c77877aaac6ac7d35245d1692e8ee1",
    c"d35e472036bc4fb7e13c785ed201e065f98fcfa5b68f12a32d482ec7ee8658e98691555b44c59311",
];
const P384: DomainParameters = [
    c"8cb91e82a3386d280f5d6f7e50e641df152f7109ed5456b412b1da197fb71123acd3a729901d1a71874700133107ec53",
    c"7bc382c63d8c150c3c72080ace05afa0c2bea28e4fb22787139165efba91f90f8aa5814a503ad4eb04a8c7dd22ce2826",
    c"04a8c7dd22ce28268b39b55416f0447c2fb77de107dcd2a62e880ea53eeb62d57cb4390295dbc9943ab78696fa504c11",
    c"1d1c64f068cf45ffa2a63a81b7c13f6b8847a3e77ef14fe3db7fcafe0cbd10e8e826e03436d646aaef87b2e247d4af1e",
    c"8abe1d7520f9c2a45cb1eb8e95cfd55262b70b29feec5864e19c054ff99129280e4646217791811142820341263c5315",
    c"8cb91e82a3386d280f5d6f7e50e641df152f7109ed5456b31f166e6cac0425a7cf3ab6af6b7fc3103b883202e9046565",
];
const P512: DomainParameters = [
    c"aadd9db8dbe9c48b3fd4e6ae33c9fc07cb308db3b3c9d20ed6639cca703308717d4d9b009bc66842aecda12ae6a380e62881ff2f2d82c68528aa6056583a48f3",
    c"7830a3318b603b89e2327145ac234cc594cbdd8d3df91610a83441caea9863bc2ded5d5aa8253aa10a2ef1c98b9ac8b57f1117a72bf2c7b9e7c1ac4d77fc94ca",
    c"3df91610a83441caea9863bc2ded5d5aa8253aa10a2ef1c98b9ac8b57f1117a72bf2c7b9e7c1ac4d77fc94cadc083e67984050b75ebae5dd2809bd638016f723",
    c"81aee4bdd82ed9645a21322e9c4c6a9385ed9f70b5d916c1b43b62eef4d0098eff3b1f78e2d0d48d50d1687b93b97d5f7c6d5047406a5e688b352209bcb9f822",
    c"7dde385d566332ecc0eabfa9cf7822fdf209f70024a57b1aa000c55b881f8111b2dcde494a5f485e5bca4bd88a2763aed1ca2b2fa8f0540678cd1e0f3ad80892",
    c"aadd9db8dbe9c48b3fd4e6ae33c9fc07cb308db3b3c9d20ed6639cca70330870553e5c414ca92619418661197fac10471db1d381085ddaddb58796829ca90069",
];

/// Returns the EC_GROUP of a brainpool curve, or `None` for any other curve. Each group is cached on first use. The
/// cache is lock-free, so a forked child cannot deadlock on it.
pub(crate) fn group(curve: Curve) -> Result<Option<&'static Group>> {
    static GROUPS: [OnceBox<Group>; 4] = [const { OnceBox::new() }; 4];
    let (index, parameters) = match curve {
        Curve::BrainpoolP256 => (0, P256),
        Curve::BrainpoolP320 => (1, P320),
        Curve::BrainpoolP384 => (2, P384),
        Curve::BrainpoolP512 => (3, P512),
        _ => return Ok(None),
    };
    GROUPS[index].get_or_try_init(|| build_group(parameters).map(Box::new)).map(Some)
}

fn build_group(parameters: DomainParameters) -> Result<Group> {
    let [p, a, b, x, y, order] = parameters.map(Big::from_hex);
    let (p, a, b, x, y, order, one) = (p?, a?, b?, x?, y?, order?, Big::from_bytes(&[1])?);
    // SAFETY: the handles are valid, the parameters are those of one curve, and the setters copy their arguments.
    unsafe {
        let group = aws::EC_GROUP_new_curve_GFp(p.get(), a.get(), b.get(), null_mut());
        let group = Group(not_null(group, Code::HostMemory)?);
        let generator = Generator(not_null(aws::EC_POINT_new(group.get()), Code::HostMemory)?);
        let (at, group_of) = (generator.get(), group.get());
        let set = aws::EC_POINT_set_affine_coordinates_GFp(group_of, at, x.get(), y.get(), null_mut());
        check(set, Code::GeneralError)?;
        check(aws::EC_GROUP_set_generator(group_of, at, order.get(), one.get()), Code::GeneralError)?;
        Ok(group)
    }
}
