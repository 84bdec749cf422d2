// Prints the public names of the TypeScript client that is installed beside this file, in the form that interface.py describes.
// Arguments are passed by position, so the names of parameters are not part of the interface.
import { createRequire } from "node:module";
import { fileURLToPath } from "node:url";
import * as client from "regent-client";

// TypeScript 7 has no compiler API. The argument is a file in the folder where the client was built with version 6.
const ts = createRequire(process.argv[2])("typescript");
const options = { module: ts.ModuleKind.NodeNext, strict: true, lib: ["lib.es2025.d.ts"], types: [] };
const here = fileURLToPath(import.meta.url);
const entry = ts.resolveModuleName("regent-client", here, options, ts.sys, undefined, undefined, ts.ModuleKind.ESNext).resolvedModule;
const program = ts.createProgram([entry.resolvedFileName], options);
const checker = program.getTypeChecker();

const print = (owner, member) => console.log(`typescript ${owner}: ${member}`);
const alternatives = (type) => (type.isUnion() ? type.types : [type]);

function isPublic({ name, declarations = [] }) {
  const isHidden = (node) => ts.getCombinedModifierFlags(node) & ts.ModifierFlags.NonPublicAccessibilityModifier;
  const isBuiltIn = (node) => program.isSourceFileDefaultLibrary(node.getSourceFile());
  return !name.startsWith("#") && !declarations.some(isHidden) && !declarations.every(isBuiltIn);
}

/** Lists the members of a type and, if `withCalls`, their parameters. A rewrite may therefore rename the types that it does not export. */
function describe(owner, whole, withCalls) {
  for (const type of alternatives(whole)) {
    if (type.isStringLiteral()) print(`${owner} values`, type.value);
    if (["Array", "ReadonlyArray", "Iterable"].includes(type.symbol?.name)) describe(`${owner}[]`, checker.getTypeArguments(type)[0], false);
    for (const member of checker.getPropertiesOfType(type).filter(isPublic)) {
      const memberType = checker.getTypeOfSymbol(member);
      print(`${owner} members`, member.name);
      if (member.flags & ts.SymbolFlags.Optional) print(`${owner} optional`, member.name);
      for (const value of alternatives(memberType)) if (value.isStringLiteral()) print(`${owner}.${member.name} values`, value.value);
      if (withCalls) describeCalls(`${owner}.${member.name}`, memberType.getCallSignatures());
    }
  }
}

/** A new optional parameter only adds names, and a new required one removes some. */
function describeCalls(owner, signatures) {
  for (const { parameters } of signatures) {
    const isRest = ({ valueDeclaration }) => ts.isRestParameter(valueDeclaration);
    const required = parameters.filter((each) => !isRest(each) && !checker.isOptionalParameter(each.valueDeclaration));
    for (let count = required.length; count <= parameters.length; count++) print(`${owner} arguments`, count);
    if (parameters.some(isRest)) print(`${owner} arguments`, "any");
    parameters.forEach((each, index) => describe(`${owner} argument ${index + 1}`, checker.getTypeOfSymbol(each), false));
  }
}

for (const exported of checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(entry.resolvedFileName)))) {
  const { name } = exported;
  const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
  if (symbol.flags & ts.SymbolFlags.Type) {
    print("exported types", name);
    describe(name, checker.getDeclaredTypeOfSymbol(symbol), true);
  }
  if (!(name in client)) continue;
  print("exported values", name);
  describeCalls(`new ${name}`, checker.getTypeOfSymbol(symbol).getConstructSignatures());
  describeCalls(name, checker.getTypeOfSymbol(symbol).getCallSignatures());
  for (let base = Object.getPrototypeOf(client[name]); base?.name; base = Object.getPrototypeOf(base)) {
    if (base.name in client || base.name in globalThis) print(`${name} extends`, base.name);
  }
}
