package idempotencygrpc

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
)

// standardPackages have the read-only services that gRPC itself defines. Their clients send no key.
var standardPackages = []string{"grpc.health.", "grpc.reflection.", "grpc.channelz."}

// isExempt reports whether a method is served without a key. names are the arguments of Exempt.
func isExempt(fullMethod string, names []string) bool {
	service, _ := splitMethod(fullMethod)
	isStandard := slices.ContainsFunc(standardPackages, func(prefix string) bool { return strings.HasPrefix(service, prefix) })
	isListed := slices.Contains(names, fullMethod) || slices.Contains(names, "/"+service+"/")
	return isStandard || isListed || hasNoSideEffects(fullMethod)
}

// hasNoSideEffects reports whether the method's schema declares it read-only. The level IDEMPOTENT does not count,
// because the method may be idempotent only as a result of this interceptor.
func hasNoSideEffects(fullMethod string) bool {
	method := findMethod(fullMethod)
	if method == nil {
		return false
	}
	options, _ := method.Options().(*descriptorpb.MethodOptions)
	return options.GetIdempotencyLevel() == descriptorpb.MethodOptions_NO_SIDE_EFFECTS
}

// findMethod returns the descriptor that generated code has registered for a method, or nil.
func findMethod(fullMethod string) protoreflect.MethodDescriptor {
	service, name := splitMethod(fullMethod)
	descriptor, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(service + "." + name))
	if err != nil {
		return nil
	}
	method, _ := descriptor.(protoreflect.MethodDescriptor)
	return method
}

// splitMethod splits "/package.Service/Method".
func splitMethod(fullMethod string) (service, method string) {
	service, method, _ = strings.Cut(strings.TrimPrefix(fullMethod, "/"), "/")
	return service, method
}
