// Prints the public names of the Go package in the working directory, in the form that interface.py describes.
package main

import (
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"log"
)

func main() {
	client, err := importer.ForCompiler(token.NewFileSet(), "source", nil).Import(".")
	if err != nil {
		log.Fatal(err)
	}
	for _, name := range client.Scope().Names() {
		object := client.Scope().Lookup(name)
		if !object.Exported() {
			continue
		}
		fmt.Println("go", name)
		if _, isType := object.(*types.TypeName); !isType {
			continue
		}
		var members []types.Object
		for _, receiver := range []types.Type{object.Type(), types.NewPointer(object.Type())} {
			for method := range types.NewMethodSet(receiver).Methods() {
				members = append(members, method.Obj())
			}
		}
		if record, isStruct := object.Type().Underlying().(*types.Struct); isStruct {
			for field := range record.Fields() {
				members = append(members, field)
			}
		}
		for _, member := range members {
			if member.Exported() {
				fmt.Printf("go %s members: %s\n", name, member.Name())
			}
		}
	}
}
