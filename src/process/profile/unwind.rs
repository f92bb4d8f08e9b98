//! Unwinds a copied stack using the compiler's unwind tables (`.eh_frame`).

use std::ffi::c_void;

use gimli::{
    BaseAddresses, CfaRule, EhFrame, NativeEndian, Register, RegisterRule, UnwindContext,
    UnwindSection as _,
};

/// Deeper stacks are truncated.
const FRAMES_MAX: usize = 256;

/// The registers that a function can save on its stack, indexed by DWARF number, plus the program
/// counter.
pub(super) type Registers = [u64; machine::COUNT];

pub(super) use machine::{STACK, registers};

#[cfg(target_arch = "x86_64")]
mod machine {
    pub const COUNT: usize = 17;
    pub const STACK: usize = 7;
    /// The register that holds the return address after unwinding one frame.
    pub const RETURN: usize = 16;
    pub const PROGRAM_COUNTER: usize = 16;

    pub fn registers(context: &libc::ucontext_t) -> super::Registers {
        use libc::*;
        const ORDER: [c_int; COUNT] = [
            REG_RAX, REG_RDX, REG_RCX, REG_RBX, REG_RSI, REG_RDI, REG_RBP, REG_RSP, REG_R8, REG_R9,
            REG_R10, REG_R11, REG_R12, REG_R13, REG_R14, REG_R15, REG_RIP,
        ];
        ORDER.map(|register| context.uc_mcontext.gregs[register as usize] as u64)
    }
}

#[cfg(target_arch = "aarch64")]
mod machine {
    pub const COUNT: usize = 33;
    pub const STACK: usize = 31;
    pub const RETURN: usize = 30;
    pub const PROGRAM_COUNTER: usize = 32;

    pub fn registers(context: &libc::ucontext_t) -> super::Registers {
        let machine = &context.uc_mcontext;
        std::array::from_fn(|register| match register {
            STACK => machine.sp,
            PROGRAM_COUNTER => machine.pc,
            register => machine.regs[register],
        })
    }
}

unsafe extern "C" {
    /// From libgcc's unwinder. Returns the frame description entry (FDE) for an address, or null.
    /// `bases` receives three addresses that are not needed here.
    fn _Unwind_Find_FDE(address: *const c_void, bases: *mut [*const c_void; 3]) -> *const u8;
}

/// An unwinder with reusable scratch space.
#[derive(Default)]
pub(super) struct Unwinder(UnwindContext<usize>);

impl Unwinder {
    /// Returns a sample's return addresses, innermost first. The first refers to the interrupted
    /// instruction.
    pub(super) fn of(&mut self, sample: &[u8]) -> Vec<u64> {
        let (saved, stack) = sample.split_at(size_of::<Registers>());
        let word = |bytes: &[u8], at: usize| {
            let word = bytes.get(at..at.checked_add(8)?)?;
            Some(u64::from_ne_bytes(word.try_into().ok()?))
        };
        let mut registers: Registers =
            std::array::from_fn(|at| word(saved, 8 * at).expect("a register"));
        let start = registers[STACK];
        let read = |address: u64| word(stack, usize::try_from(address.checked_sub(start)?).ok()?);
        let mut found = vec![registers[machine::PROGRAM_COUNTER].wrapping_add(1).max(1)];
        while found.len() < FRAMES_MAX {
            match self.caller(&registers, found[found.len() - 1] - 1, read) {
                Some(caller) if caller[machine::PROGRAM_COUNTER] != 0 => registers = caller,
                _ => break,
            }
            found.push(registers[machine::PROGRAM_COUNTER]);
        }
        found
    }

    /// Unwinds one frame: returns the caller's registers after the function at `address` returns.
    /// `None` if there is no caller or a rule is unsupported, which only happens in assembly
    /// functions.
    fn caller(
        &mut self,
        registers: &Registers,
        address: u64,
        read: impl Fn(u64) -> Option<u64>,
    ) -> Option<Registers> {
        let mut unused = [std::ptr::null(); 3];
        // SAFETY: the function accepts any address, and `unused` outlives the call.
        let entry = unsafe { _Unwind_Find_FDE(address as *const c_void, &raw mut unused) };
        if entry.is_null() {
            return None;
        }
        // An FDE starts with its length and the offset back to its CIE.
        // SAFETY: the tables stay mapped for the life of the process, because no library is
        // unloaded.
        let (start, offset, table) = unsafe {
            let word = |at: usize| entry.add(at).cast::<u32>().read_unaligned() as usize;
            let offset = word(4) - 4;
            let start = entry.sub(offset);
            (start, offset, std::slice::from_raw_parts(start, offset + 4 + word(0)))
        };
        let table = EhFrame::new(table, NativeEndian);
        let bases = BaseAddresses::default().set_eh_frame(start as u64);
        let entry = table.fde_from_offset(&bases, offset.into(), EhFrame::cie_from_offset).ok()?;
        let rules = entry.unwind_info_for_address(&table, &bases, &mut self.0, address).ok()?;
        let CfaRule::RegisterAndOffset { register, offset } = rules.cfa() else { return None };
        let frame = registers.get(usize::from(register.0))?.checked_add_signed(*offset)?;
        let mut caller = *registers;
        for (at, value) in caller.iter_mut().enumerate() {
            match rules.register(Register(at as u16)) {
                Some(RegisterRule::Offset(offset)) => {
                    *value = read(frame.checked_add_signed(offset)?)?;
                }
                Some(RegisterRule::Undefined) if at == machine::RETURN => return None,
                _ => {}
            }
        }
        caller[STACK] = frame;
        caller[machine::PROGRAM_COUNTER] = caller[machine::RETURN];
        Some(caller)
    }
}
