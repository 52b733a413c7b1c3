// Creates a key, encrypts and decrypts with the AWS SDK for Java, version 2.
//
// Set the environment variables as in docs/start/usage.md, "AWS CLI". Then, in a Maven project that depends on
// software.amazon.awssdk:kms:
//
//     mvn dependency:copy-dependencies -DoutputDirectory=jars
//     java -cp 'jars/*' Example.java
import java.net.URI;
import java.util.Map;
import java.util.Objects;
import software.amazon.awssdk.core.SdkBytes;
import software.amazon.awssdk.regions.Region;
import software.amazon.awssdk.services.kms.KmsClient;

public class Example {
    public static void main(String[] args) {
        URI endpoint = URI.create(variable("AWS_ENDPOINT_URL_KMS"));
        Region region = Region.of(variable("AWS_DEFAULT_REGION"));

        // The SDK reads the access key from the environment.
        try (KmsClient kms = KmsClient.builder().endpointOverride(endpoint).region(region).build()) {
            String keyId = kms.createKey(r -> r.description("Java example")).keyMetadata().keyId();
            System.out.println("created key " + keyId);

            // The encryption context isn't secret, but decryption needs the same one.
            Map<String, String> context = Map.of("table", "customers");
            SdkBytes plaintext = SdkBytes.fromUtf8String("a secret");
            SdkBytes ciphertext =
                kms.encrypt(r -> r.keyId(keyId).plaintext(plaintext).encryptionContext(context)).ciphertextBlob();

            SdkBytes decrypted = kms.decrypt(r -> r.ciphertextBlob(ciphertext).encryptionContext(context)).plaintext();
            System.out.println("decrypted " + decrypted.asUtf8String());
        }
    }

    private static String variable(String name) {
        return Objects.requireNonNull(System.getenv(name), name + " is not set");
    }
}
