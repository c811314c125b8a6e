//! Instruments a module to count its call depth, so that a stack overflow is deterministic. Native frame sizes differ
//! between processors and engine versions, so the native stack would overflow at different calls.
//!
//! Each function that calls others subtracts its *cost* from a global on entry, and adds it back on exit. The cost
//! depends only on the Wasm code. `native.rs` compiles the result.

use std::collections::HashMap;
use std::convert::Infallible;

use wasm_encoder::reencode::{Error, Reencode, ReencodeComponent, utils};
use wasm_encoder::{
    BlockType, CodeSection, Component, ConstExpr, Function, FunctionSection, GlobalSection, GlobalType, Instruction,
    Module, ModuleSection, SectionId, TypeSection, ValType,
};
use wasmparser::{
    BinaryReaderError, CompositeInnerType, FuncValidatorAllocations, FunctionBody, GlobalSectionReader, Operator,
    OperatorsReader, Parser, Payload, TypeRef, TypeSectionReader, ValidPayload, Validator, WasmFeatures,
};

/// Part of the engine identity. Increase it when a change here affects a module's results or its fuel consumption.
pub(super) const VERSION: u32 = 1;

/// Maximum total cost of the active calls in one core instance. Native frames take less than twice their cost, so
/// [`raftlet_program::STACK_BYTES`] is enough for the maximum number of instances in a component.
const DEPTH_BYTES: u64 = 2 << 20;
/// The base cost of a function. Each parameter, local and operand adds `SLOT_BYTES`, or twice that in a function with
/// vector locals.
const FRAME_BYTES: u64 = 64;
const SLOT_BYTES: u64 = 8;
/// A leaf function is always the top frame, so it is only counted if its cost exceeds this.
const LEAF_BYTES: u64 = 4096;

/// Returns the instrumented component or core module.
///
/// # Errors
/// It is invalid.
pub(super) fn instrument(component: &[u8]) -> Result<Vec<u8>, String> {
    if Parser::is_core_wasm(component) {
        let mut counted = Module::new();
        let counting = Instrumenter::default().parse_core_module(&mut counted, Parser::new(0), component);
        return counting.map(|()| counted.finish()).map_err(|error| error.to_string());
    }
    let mut counted = Component::new();
    let counting = Instrumenter::default().parse_component(&mut counted, Parser::new(0), component);
    counting.map_err(|error| error.to_string())?;
    Ok(counted.finish())
}

/// What a first pass collects about a core module before it is rewritten.
#[derive(Default)]
struct ModuleInfo {
    /// The cost of each defined function, or None if it isn't instrumented.
    costs: Vec<Option<i32>>,
    /// The type index of each defined function.
    types: Vec<u32>,
    /// The results of each type.
    results: Vec<Vec<wasmparser::ValType>>,
    functions_imported: u32,
    globals: u32,
    has_globals: bool,
}

/// Rewrites one core module at a time.
#[derive(Default)]
struct Instrumenter {
    core: ModuleInfo,
    /// The index of the next function body.
    at: usize,
    /// Maps each function type with several results to a block type with the same results.
    blocks: HashMap<u32, u32>,
    /// The index of the type `[] -> []`, for the function that traps on overflow.
    void_type: u32,
}

impl ModuleInfo {
    fn read(module: &[u8]) -> Result<ModuleInfo, BinaryReaderError> {
        let mut core = ModuleInfo::default();
        let mut validator = Validator::new_with_features(WasmFeatures::all());
        let mut allocations = FuncValidatorAllocations::default();
        for payload in Parser::new(0).parse_all(module) {
            let payload = payload?;
            match &payload {
                Payload::TypeSection(section) => {
                    for group in section.clone() {
                        let results = group?.into_types().map(|ty| match &ty.composite_type.inner {
                            CompositeInnerType::Func(function) => function.results().to_vec(),
                            _ => Vec::new(),
                        });
                        core.results.extend(results);
                    }
                }
                Payload::ImportSection(section) => {
                    for import in section.clone().into_imports() {
                        match import?.ty {
                            TypeRef::Global(_) => core.globals += 1,
                            TypeRef::Func(_) | TypeRef::FuncExact(_) => core.functions_imported += 1,
                            _ => {}
                        }
                    }
                }
                Payload::FunctionSection(section) => {
                    core.types = section.clone().into_iter().collect::<Result<_, _>>()?
                }
                Payload::GlobalSection(section) => {
                    core.globals += section.count();
                    core.has_globals = true;
                }
                _ => {}
            }
            let ValidPayload::Func(to_validate, body) = validator.payload(&payload)? else { continue };
            let mut function = to_validate.into_validator(allocations);
            let mut reader = body.get_binary_reader();
            function.read_locals(&mut reader)?;
            let locals = function.len_locals();
            let has_vectors =
                (0..locals).any(|local| function.get_local_type(local) == Some(wasmparser::ValType::V128));
            let (mut operands, mut calls) = (0, false);
            let mut operators = OperatorsReader::new(reader);
            while !operators.eof() {
                let at = operators.original_position();
                let operator = operators.read()?;
                calls |= matches!(
                    operator,
                    Operator::Call { .. } | Operator::CallIndirect { .. } | Operator::CallRef { .. }
                );
                function.op(at, &operator)?;
                operands = operands.max(function.operand_stack_height());
            }
            let slots = u64::from(locals) + u64::from(operands);
            let cost = FRAME_BYTES + SLOT_BYTES * slots * (1 + u64::from(has_vectors));
            let is_counted = calls || cost > LEAF_BYTES;
            core.costs.push(is_counted.then(|| i32::try_from(cost).unwrap_or(i32::MAX)));
            allocations = function.into_allocations();
        }
        Ok(core)
    }

    /// Whether any function needs instrumentation.
    fn needs_instrumentation(&self) -> bool {
        self.costs.iter().any(Option::is_some)
    }

    /// The index of the added global, which holds the remaining depth budget.
    fn budget_global(&self) -> u32 {
        self.globals
    }

    /// The index of the added function that traps on overflow. It is the module's last function.
    fn overflow_function(&self) -> u32 {
        self.functions_imported + self.types.len() as u32
    }
}

fn write(function: &mut Function, instructions: &[Instruction<'_>]) {
    for instruction in instructions {
        function.instruction(instruction);
    }
}

/// The type and the initial value of the added global.
fn budget_global() -> (GlobalType, ConstExpr) {
    let ty = GlobalType { val_type: ValType::I32, mutable: true, shared: false };
    (ty, ConstExpr::i32_const(DEPTH_BYTES as i32))
}

type ReencodeResult = Result<(), Error<Infallible>>;

impl Reencode for Instrumenter {
    type Error = Infallible;

    fn parse_core_module(&mut self, module: &mut Module, parser: Parser, data: &[u8]) -> ReencodeResult {
        *self = Instrumenter { core: ModuleInfo::read(data)?, ..Instrumenter::default() };
        utils::parse_core_module(self, module, parser, data)
    }

    fn parse_type_section(&mut self, types: &mut TypeSection, section: TypeSectionReader<'_>) -> ReencodeResult {
        utils::parse_type_section(self, types, section)?;
        if !self.core.needs_instrumentation() {
            return Ok(());
        }
        self.void_type = self.core.results.len() as u32;
        types.ty().function([], []);
        for (ty, results) in (0..).zip(std::mem::take(&mut self.core.results)) {
            if results.len() > 1 {
                let of_block = results.iter().map(|result| self.val_type(*result)).collect::<Result<Vec<_>, _>>()?;
                self.blocks.insert(ty, self.void_type + 1 + self.blocks.len() as u32);
                types.ty().function([], of_block);
            }
            self.core.results.push(results);
        }
        Ok(())
    }

    fn parse_function_section(
        &mut self,
        functions: &mut FunctionSection,
        section: wasmparser::FunctionSectionReader<'_>,
    ) -> ReencodeResult {
        utils::parse_function_section(self, functions, section)?;
        if self.core.needs_instrumentation() {
            functions.function(self.void_type);
        }
        Ok(())
    }

    fn parse_global_section(
        &mut self,
        globals: &mut GlobalSection,
        section: GlobalSectionReader<'_>,
    ) -> ReencodeResult {
        utils::parse_global_section(self, globals, section)?;
        if self.core.needs_instrumentation() {
            let (ty, all) = budget_global();
            globals.global(ty, &all);
        }
        Ok(())
    }

    /// Adds a global section if the module has none.
    fn intersperse_section_hook(
        &mut self,
        module: &mut Module,
        _: Option<SectionId>,
        before: Option<SectionId>,
    ) -> ReencodeResult {
        use SectionId::{Code, DataCount, Element, Export, Start};
        let is_insertion_point = matches!(before, Some(Export | Start | Element | DataCount | Code));
        if is_insertion_point && !self.core.has_globals && self.core.needs_instrumentation() {
            self.core.has_globals = true;
            let (mut globals, (ty, all)) = (GlobalSection::new(), budget_global());
            globals.global(ty, &all);
            module.section(&globals);
        }
        Ok(())
    }

    fn parse_code_section(
        &mut self,
        code: &mut CodeSection,
        section: wasmparser::CodeSectionReader<'_>,
    ) -> ReencodeResult {
        utils::parse_code_section(self, code, section)?;
        if self.core.needs_instrumentation() {
            let mut overflow_function = Function::new([]);
            overflow_function.instruction(&Instruction::Unreachable).instruction(&Instruction::End);
            code.function(&overflow_function);
        }
        Ok(())
    }

    fn parse_function_body(&mut self, code: &mut CodeSection, body: FunctionBody<'_>) -> ReencodeResult {
        let at = self.at;
        self.at += 1;
        let Some(cost) = self.core.costs[at] else { return utils::parse_function_body(self, code, body) };
        let (budget_global, cost) = (self.core.budget_global(), Instruction::I32Const(cost));
        let epilogue = [
            Instruction::GlobalGet(budget_global),
            cost.clone(),
            Instruction::I32Add,
            Instruction::GlobalSet(budget_global),
        ];
        let mut function = self.new_function_with_parsed_locals(&body)?;
        let prologue = [
            Instruction::GlobalGet(budget_global),
            cost,
            Instruction::I32Sub,
            Instruction::GlobalSet(budget_global),
            Instruction::GlobalGet(budget_global),
            Instruction::I32Const(0),
            Instruction::I32LtS,
            Instruction::If(BlockType::Empty),
            Instruction::Call(self.core.overflow_function()),
            Instruction::End,
        ];
        write(&mut function, &prologue);
        let ty = self.core.types[at];
        let results = match self.core.results[ty as usize][..] {
            [] => BlockType::Empty,
            [one] => BlockType::Result(self.val_type(one)?),
            _ => BlockType::FunctionType(self.blocks[&ty]),
        };
        // This block takes the place of the function's own outermost label, so branch depths don't change.
        function.instruction(&Instruction::Block(results));
        let mut blocks: i64 = 0;
        let mut operators = body.get_operators_reader()?;
        while !operators.eof() {
            let operator = operators.read()?;
            match operator {
                Operator::Block { .. } | Operator::Loop { .. } | Operator::If { .. } | Operator::TryTable { .. } => {
                    blocks += 1;
                }
                Operator::End => blocks -= 1,
                Operator::Return => {
                    function.instruction(&Instruction::Br(blocks as u32));
                    continue;
                }
                Operator::ReturnCall { .. } | Operator::ReturnCallIndirect { .. } | Operator::ReturnCallRef { .. } => {
                    write(&mut function, &epilogue);
                }
                _ => {}
            }
            function.instruction(&self.instruction(operator)?);
        }
        write(&mut function, &epilogue);
        function.instruction(&Instruction::End);
        code.function(&function);
        Ok(())
    }
}

impl ReencodeComponent for Instrumenter {
    /// The default implementation doesn't call [`Reencode::parse_core_module`].
    fn parse_component_submodule(&mut self, component: &mut Component, parser: Parser, data: &[u8]) -> ReencodeResult {
        let mut module = Module::new();
        self.parse_core_module(&mut module, parser, data)?;
        component.section(&ModuleSection(&module));
        Ok(())
    }
}
